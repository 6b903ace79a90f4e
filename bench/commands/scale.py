"""Measures the cost of a lock operation, and memory, as locks, waiters, connections, nodes and masters grow.

With --docs the tables go to docs/contributing/benchmarks/topologies.md.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from comparison import driver
from lock_figures.report import verdict_table
from scale_figures import capacity, growth, idle_nodes, report
from side_by_side import machine, servers
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run scale", description=__doc__.split("\n")[0])
    parser.add_argument("--lockgate", type=Path, default=ROOT / "target/release/lockgate", help="the binary to measure")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--quick", action="store_true", help="only a contended key with more and more nodes")
    output.add_argument("--idle", action="store_true", help="only more and more idle nodes")
    output.add_argument("--docs", action="store_true", help="write the tables into the documentation")
    options = parser.parse_args()
    binary = options.lockgate.resolve()
    if not (binary.is_file() and driver.BINARY.is_file()):
        parser.error("Lockgate or the driver is not built; run `make bench-tools`")
    if machine.raise_open_files() < 2 * max(growth.CLIENTS):
        parser.error(f"the limit of open files must be at least {2 * max(growth.CLIENTS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ |= {"LOCKGATE_MAX_QUEUE": str(2 * max(growth.CLIENTS)), "LOCKGATE_ADMIN": "off"}
    try:
        if options.quick:
            found = growth.measure(binary, growth.CONTENDED)
            text = f"{verdict_table([report.contention_verdict(found)])}\n\n{report.growth_table(found)}"
        elif options.idle:
            text = report.idle_table(idle_nodes.measure(binary))
        else:
            text = report.markdown(machine.describe(ROOT), capacity.measure(binary), growth.measure(binary, None), idle_nodes.measure(binary))
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/topologies.md", text, report.BEGIN, report.END)
    return 0
