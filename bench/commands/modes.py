"""Measures what shared and counted locks cost Redis beside exclusive ones, and how soon a writer's release admits its readers."""

import argparse
import os
import time
from pathlib import Path
from statistics import median

from lock_figures import wire
from lock_figures.report import table
from side_by_side import machine, servers
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]
BEGIN = "<!-- modes: begin (written by bench/run modes; text outside these two marks is kept) -->"
END = "<!-- modes: end -->"
ROUNDS, CALLS, HOLDERS, READERS = 5, 100, 10_000, 1000
# The node checks each lease once, after a second. A round is shorter than that, and the next waits until the checks are over.
LEASE_CHECKS_S = 4
MODES = {"exclusive": (), "shared": (b"SHARED",), "counted": (b"LIMIT", b"20000")}


def acquire(key: bytes, owner: bytes, options: tuple[bytes, ...]) -> bytes:
    return bytes(servers.request(b"LOCK.ACQUIRE", key, owner, b"TTL", b"600000", *options))


def cost(redis: servers.Target, node: servers.Target, requests: list[bytes]) -> tuple[float, float]:
    """Redis' CPU in µs and its scripts for each request, with one in flight."""
    commands = wire.commands(redis)
    before_s = machine.cpu_seconds(redis.pid)
    wire.Stepper(node, requests, 1).run(b":")
    cpu_us = (machine.cpu_seconds(redis.pid) - before_s) * 1e6
    return cpu_us / len(requests), wire.calls_between(commands, wire.commands(redis)).get("evalsha", 0) / len(requests)


def cost_rows(redis: servers.Target, node: servers.Target) -> list[tuple[str, ...]]:
    for mode in ("shared", "counted"):
        wire.pour(node, [b"".join(acquire(mode.encode(), b"h%d" % at, MODES[mode]) for at in range(HOLDERS))], HOLDERS, b":")
    time.sleep(LEASE_CHECKS_S)
    samples: dict[str, list[tuple[float, float]]] = {}
    for number in range(ROUNDS):
        names = [b"%d.%d" % (number, at) for at in range(CALLS)]
        for mode, options in MODES.items():
            loads = {f"{mode}, a free lock": [acquire(mode.encode() + name, b"ann", options) for name in names]}
            if options:
                loads[f"{mode}, beside one holder"] = [acquire(mode.encode() + name, b"bob", options) for name in names]
                loads[f"{mode}, beside {HOLDERS:,}"] = [acquire(mode.encode(), name, options) for name in names]
            for label, requests in loads.items():
                samples.setdefault(label, []).append(cost(redis, node, requests))
        time.sleep(LEASE_CHECKS_S)
    plain = samples["exclusive, a free lock"]
    return [
        (label, f"{median(us for us, _ in found):.0f}", f"{median(one[0] / other[0] for one, other in zip(found, plain, strict=True)):.2f}",
         f"{median(scripts for _, scripts in found):.2f}")
        for label, found in samples.items()
    ]


def admission_ms(nodes: list[servers.Target], key: bytes) -> float:
    writer, readers = wire.Client(nodes[0]), [wire.Client(nodes[at % 2]) for at in range(READERS)]
    writer.call(b"LOCK.ACQUIRE", key, b"writer", b"TTL", b"600000")
    for at, reader in enumerate(readers):
        reader.socket.sendall(acquire(key, b"r%d" % at, (b"SHARED", b"WAIT", b"60000")))
    last_of_each_node = (b"r%d" % (READERS - 2), b"r%d" % (READERS - 1))
    servers.wait_until("the readers wait", lambda: all(writer.call(b"LOCK.POSITION", key, owner).startswith(b":") for owner in last_of_each_node))
    time.sleep(0.5)
    released_at = time.perf_counter()
    writer.call(b"LOCK.RELEASE", key, b"writer")
    if not all(reader.line().startswith(b":") for reader in readers):
        raise OSError("a reader was refused")
    elapsed_ms = (time.perf_counter() - released_at) * 1000
    for client in (writer, *readers):
        client.close()
    return elapsed_ms


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run modes", description=__doc__)
    parser.add_argument("--lockgate", type=Path, default=ROOT / "target/release/lockgate", help="the binary to measure")
    parser.add_argument("--docs", action="store_true", help="write the figures into the docs")
    options = parser.parse_args()
    binary = options.lockgate.resolve()
    if not binary.is_file():
        parser.error(f"{binary} is missing; run `make build`")
    machine.raise_open_files()
    os.environ["LOCKGATE_ADMIN"] = "off"
    with servers.Field(binary) as field:
        assert field.redis
        nodes = [field.start(servers.LOCKGATE)]
        costs = table("One acquire", ("", "CPU of Redis, µs", "÷ exclusive", "scripts"), cost_rows(field.redis, nodes[0]))
        nodes.append(field.start(servers.LOCKGATE))
        times_ms = [admission_ms(nodes, b"stack:%d" % number) for number in range(ROUNDS)]
    admission = f"A writer's release admits {READERS:,} readers on two nodes in {median(times_ms):.0f} ms (at most {max(times_ms):.0f})."
    text = f"{machine.headline(ROOT)}\n\n{costs}\n\n{admission}"
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, BEGIN, END)
    return 0
