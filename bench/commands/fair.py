"""Measures lock libraries under `--fair '*'`, beside the same libraries directly on Redis.

It needs the clients of scripts/setup-extra-tests.sh, and the rslock driver that `make test-all` and `make bench` build. With --docs the first table
goes to docs/contributing/benchmarks/README.md, which describes the loads `short`, `long` and `hand-over`. The others are:

bursts: Tasks that share one client ask at the same time, and hold the lock once for 10 ms, with the library's default pool, timeouts and retry
  limit. Their number is one that the library can serve on Redis. An error counts as giving up, and no more may give up than on Redis. Meanwhile
  another task of that client reads a key every 5 ms, which should be as fast as through a Lockgate that has no rule.
overload: Three times as many tasks, for libraries that give up within 3 s.

A first attempt is the median round trip of a raw command through one node, under `match = "*"` with and without `fair`.
"""

import argparse
import asyncio
import signal
import sys
import time
from pathlib import Path

from fair_figures import first_attempt, report, rounds
from fair_figures.rounds import Route
from lock_libraries.driver import RUST_DRIVER, DriverError
from lock_libraries.lock import TooManyHolders
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]
FAIR = ("--fair", "*")
FAIR_HOLD = '[[lock_keys]]\nmatch = "*"\nfair = true\nfair_hold = "250ms"\n'


def start_fair_nodes(field: servers.Field, options: tuple[str, ...]) -> list[int]:
    """Returns the ports of two nodes that know one another."""
    nodes = [field.start(servers.LOCKGATE, options=options) for _ in range(2)]
    give_up = time.monotonic() + servers.STARTED_WITHIN_S
    while not all("discovered another node" in field.log_of(node) for node in nodes):
        if time.monotonic() > give_up:
            raise servers.StartFailed("the nodes did not discover one another")
        time.sleep(0.02)
    return [node.port for node in nodes]


def measure_first_attempts(binary: Path) -> dict[str, tuple[float, float]]:
    with servers.Field(binary) as plain, servers.Field(binary) as fair:
        config = plain.folder / "plain.toml"
        config.write_text('[[lock_keys]]\nmatch = "*"\n')
        return first_attempt.measure(plain.start(servers.LOCKGATE, options=("--config", str(config))), fair.start(servers.LOCKGATE, options=FAIR))


def measure_contention(binary: Path, results: list[rounds.Comparison], options: argparse.Namespace) -> None:
    with servers.Field(binary) as plain, servers.Field(binary) as fair, servers.Field(binary) as delaying:
        config = delaying.folder / "fair-hold.toml"
        config.write_text(FAIR_HOLD)
        ports = {
            Route.REDIS: [plain.start_redis().port],
            Route.NO_RULE: [plain.start(servers.LOCKGATE).port],
            Route.FAIR: start_fair_nodes(fair, FAIR),
            Route.FAIR_HOLD: start_fair_nodes(delaying, ("--config", str(config))),
        }
        asyncio.run(rounds.Rounds(ports, options.at_once, options.rust_driver).measure(results, options.loads, options.rounds))


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run fair", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[], metavar="ADAPTER", help="only these libraries, such as redis-py")
    parser.add_argument("--loads", nargs="+", default=list(rounds.LOADS), choices=rounds.LOADS, help="only these loads")
    parser.add_argument("--rounds", type=int, default=1, help="rounds of each load (default 1)")
    parser.add_argument("--at-once", type=int, default=3, help="libraries that are measured at the same time (default 3)")
    parser.add_argument("--rust-driver", type=Path, default=RUST_DRIVER, help="the rslock driver")
    parser.add_argument("--docs", action="store_true", help="write the tables into the docs")
    options = parse_with_binary(parser)
    if min(options.rounds, options.at_once) < 1:
        parser.error("--rounds and --at-once must be at least 1")
    try:
        results = rounds.comparisons(options.only)
    except ValueError as error:
        parser.error(str(error))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    machine.raise_open_files()
    try:
        attempts = measure_first_attempts(options.lockgate.resolve())
        measure_contention(options.lockgate.resolve(), results, options)
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, DriverError, TooManyHolders, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    text = report.markdown(machine.describe(ROOT), options.rounds, results, attempts)
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, report.BEGIN, report.END)
    return 1 if any(result.has_failed() for result in results) else 0
