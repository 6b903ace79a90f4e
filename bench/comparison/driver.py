"""Runs bench/driver, the load generator."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
BINARY = ROOT / "target/driver/release/lock-driver"


@dataclass(frozen=True)
class Endpoint:
    """A running lock system: the driver's client for it, its addresses, and all its server processes."""

    client: str
    ports: list[int]
    pids: list[int]

    @property
    def addresses(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)


@dataclass(frozen=True)
class Load:
    clients: int
    keys: int
    hold_ms: int = 0
    # Pairs per second; 0 is as fast as possible.
    rate: int = 0


@dataclass(frozen=True)
class Sample:
    pairs_per_s: float
    # The 50th, 95th and 99th percentile.
    pair_us: list[int]
    hand_over_us: list[int]
    jain: float
    # For each of the endpoint's processes, with its children, per pair.
    cpu_us: list[float]


class Driver:
    def __init__(self, process: subprocess.Popen[str]):
        self.process = process

    def read_line(self) -> str:
        assert self.process.stdout
        if line := self.process.stdout.readline():
            return str(line)
        raise OSError(f"{self.process.args!r} has failed")

    def read_json(self) -> dict[str, Any]:
        return dict(json.loads(self.read_line()))

    def write_line(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)


@contextmanager
def start(endpoint: Endpoint, *arguments: str) -> Iterator[Driver]:
    """Yields a driver that has connected, and kills it afterwards."""
    command = [str(BINARY), endpoint.client, endpoint.addresses, *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            driver = Driver(process)
            driver.read_line()
            yield driver
        finally:
            process.kill()


def children(pid: int) -> list[int]:
    return [int(word) for word in subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout.split()]


def _cpu_seconds(pid: int) -> float:
    # The first field of schedstat is in nanoseconds, whereas ticks would hide the work of a thousand processes.
    total_ns = 0
    for process in [pid, *children(pid)]:
        for task in Path(f"/proc/{process}/task").glob("*/schedstat"):
            try:
                total_ns += int(task.read_text().split()[0])
            except OSError:
                continue
    return total_ns / 1e9


def run_load(endpoint: Endpoint, load: Load, seconds: float) -> Sample:
    options = f"--clients {load.clients} --keys {load.keys} --hold-ms {load.hold_ms} --seconds {seconds}".split()
    with start(endpoint, "load", *options, *(["--rate", str(load.rate)] if load.rate else [])) as driver:
        before = [_cpu_seconds(pid) for pid in endpoint.pids]
        driver.write_line("begin")
        found = driver.read_json()
        cpu_us = [(_cpu_seconds(pid) - earlier) * 1e6 / found["pairs"] for pid, earlier in zip(endpoint.pids, before, strict=True)]
    return Sample(found["pairs"] / found["seconds"], found["pair_us"], found["hand_over_us"], found["jain"], cpu_us)
