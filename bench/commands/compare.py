"""Measures Lockgate beside plain Redis, Redlock, PostgreSQL, etcd and ZooKeeper, in one interleaved run.

With --docs the tables go to docs/contributing/benchmarks/comparison.md, the first also to README.md, and the plot to docs/contributing/benchmarks/comparison.svg.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from comparison import driver, measure, peers, report, systems
from side_by_side import machine, servers
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]


def versions() -> str:
    redis = machine.first_line("redis-server", "--version").partition("v=")[2].partition(" ")[0]
    postgres = machine.first_line(peers.postgres_program("postgres"), "--version").split()[2]
    etcd = machine.first_line("etcd", "--version").split()[-1]
    zookeeper = machine.first_line("dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "zookeeper")
    return f"Redis {redis}, PostgreSQL {postgres}, etcd {etcd}, ZooKeeper {zookeeper}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run compare", description=__doc__.split("\n")[0])
    parser.add_argument("--lockgate", type=Path, default=ROOT / "target/release/lockgate", help="the binary to measure")
    parser.add_argument("--only", nargs="+", default=[""], metavar="WORD", help="only the systems with one of these words in their name")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each load (default 3)")
    parser.add_argument("--seconds", type=float, default=0.6, help="the length of each sample (default 0.6)")
    parser.add_argument("--quick", action="store_true", help="only the uncontended pair and the hand-over")
    parser.add_argument("--docs", action="store_true", help="write the tables and the plot into the documentation")
    options = parser.parse_args()
    chosen = [system for system in systems.ALL if any(word.lower() in system.name.lower() for word in options.only)]
    if not (options.lockgate.is_file() and driver.BINARY.is_file()):
        parser.error("Lockgate or the driver is not built; run `make bench-tools`")
    if not chosen or options.rounds < 1 or options.seconds <= 0:
        parser.error("--only must match a system, and --rounds and --seconds must be positive")
    if options.docs and (options.quick or len(chosen) < len(systems.ALL)):
        parser.error("--docs needs a complete run")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    machine.raise_open_files()
    os.environ["LOCKGATE_MAX_QUEUE"] = str(2 * max(measure.CLIENTS))
    loads = [measure.ALONE, measure.HAND_OVER, *([] if options.quick else measure.GRID + measure.OPEN_LOOP)]
    try:
        found = measure.run(options.lockgate.resolve(), chosen, loads, options.rounds, options.seconds, has_faults=not options.quick)
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    text = report.markdown({**machine.describe(ROOT), "versions": versions()}, found, not options.quick)
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/comparison.md", text, report.BEGIN, report.END)
        write_between_marks(ROOT / "README.md", report.headline(found).partition("\n\n")[2], report.BEGIN, report.END)
        report.plot(found, ROOT / "docs/contributing/benchmarks/comparison.svg")
    return 0
