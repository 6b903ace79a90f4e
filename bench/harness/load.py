"""The sources of load: redis-benchmark, bench/driver, and plain pipelines."""

import csv
import itertools
import json
import os
import signal
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers.ports import HOST
from servers.processes import Process
from servers.wait import Failure
from servers.wire import Connection, request

from .machine import ROOT, cpu_us
from .nodes import LEASE_MS, OWNER
from .rounds import Figures

DRIVERS = ROOT / "target/driver/release"
# A redis-benchmark that cannot connect tries for ever.
BENCHMARK_TIMEOUT_S = 120
PIPELINE_DEPTH = 1000


@dataclass(frozen=True)
class Target:
    """Where a load goes. Clients connect to the `front` processes, and the CPU of both groups is measured."""

    front: Sequence[Process]
    behind: Sequence[Process] = ()

    @property
    def addresses(self) -> str:
        return ",".join(f"{HOST}:{process.port}" for process in self.front)

    def cpu_us(self) -> tuple[float, float]:
        return cpu_us(self.front), cpu_us(self.behind)

    def cpu_since(self, before: tuple[float, float], requests: int) -> Figures:
        front_us, behind_us = ((now - earlier) / requests for now, earlier in zip(self.cpu_us(), before, strict=True))
        return {"front_us": front_us, "behind_us": behind_us, "cpu_us": front_us + behind_us}


def redis_benchmark(target: Target, command: str, count: int, *, connections: int = 50, depth: int = 1, keys: int = 10**9) -> Figures:
    """Returns the `rate`, and the CPU for each request."""
    words = f"redis-benchmark -h {HOST} -p {target.front[0].port} --csv -c {connections} -P {depth} -n {count} -r {keys} {command}".split()
    before = target.cpu_us()
    done = subprocess.run(words, capture_output=True, text=True, timeout=BENCHMARK_TIMEOUT_S, check=False)
    rows = list(csv.DictReader(line for line in done.stdout.splitlines() if line.startswith('"')))
    if done.returncode != 0 or len(rows) != 1:
        raise Failure(f"redis-benchmark has failed on `{command}`: {(done.stderr or done.stdout)[-500:]}")
    return {"rate": float(rows[0]["rps"]), **target.cpu_since(before, count)}


def pipeline(port: int, requests: Iterable[bytes], reply: bytes) -> None:
    """Each request has to be answered with one line that begins with `reply`."""
    remaining = iter(requests)
    with Connection(port) as connection:
        while batch := list(itertools.islice(remaining, PIPELINE_DEPTH)):
            connection.socket.sendall(b"".join(batch))
            for _ in batch:
                connection.expect(reply)


def hold_locks(node: Process, numbers: range, lease_ms: int = LEASE_MS) -> None:
    """Their keys have 16 bytes."""
    pipeline(node.port, (request("LOCK.ACQUIRE", b"held:%011d" % number, OWNER, "TTL", lease_ms) for number in numbers), b":")


class Driver:
    """A load generator that has connected. It reads `first_line` before that."""

    def __init__(self, process: subprocess.Popen[str], first_line: str) -> None:
        self.process = process
        if first_line:
            print(first_line, file=process.stdin, flush=True)
        self.read_line()

    def read_line(self) -> str:
        assert self.process.stdout
        if line := self.process.stdout.readline():
            return str(line)
        raise Failure(f"{self.process.args!r} has failed")

    def ask(self, line: str) -> Any:
        print(line, file=self.process.stdin, flush=True)
        return json.loads(self.read_line())


def driver_path(name: str) -> Path:
    """One of the programs of bench/driver."""
    if not (DRIVERS / name).is_file():
        raise Failure(f"{DRIVERS / name} is missing; run `make bench-tools`")
    return DRIVERS / name


@contextmanager
def start_generator(command: Sequence[object], first_line: str = "") -> Iterator[Driver]:
    with subprocess.Popen([*map(str, command)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            yield Driver(process, first_line)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def start_driver(client: str, target: Target, *arguments: object) -> AbstractContextManager[Driver]:
    """`client` names one of the driver's lock systems."""
    return start_generator([driver_path("lock-driver"), client, target.addresses, *arguments])


def drive(client: str, target: Target, seconds: float, *, clients: int, keys: int, hold_ms: int = 0, rate: int = 0) -> Figures:
    """Clients acquire and release random keys, as fast as they can or at `rate`. All figures are for such a pair."""
    options = ["--clients", clients, "--keys", keys, "--hold-ms", hold_ms, "--seconds", seconds, *(["--rate", rate] if rate else [])]
    with start_driver(client, target, "load", *options) as driver:
        before = target.cpu_us()
        found = driver.ask("begin")
        figures = {"rate": found["pairs"] / found["seconds"], "jain": found["jain"], **target.cpu_since(before, found["pairs"])}
    for name in ("pair", "hand_over"):
        figures |= {f"{name}_p{percent}_us": value for percent, value in zip((50, 95, 99), found[f"{name}_us"], strict=True)}
    return figures
