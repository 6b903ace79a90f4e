"""Measures Lockgate in front of clusters of 1 to 6 masters, beside one server and twemproxy, and times Sentinel failovers.

With --docs the tables go to docs/contributing/benchmarks/topologies.md and the plot to docs/contributing/benchmarks/masters.svg.
"""

import argparse
import signal
import sys
from pathlib import Path

from side_by_side import machine, servers
from side_by_side.report import write_between_marks
from topology_figures import clusters, failover, report

ROOT = Path(__file__).resolve().parents[2]


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run topologies", description=__doc__.split("\n")[0])
    parser.add_argument("--lockgate", type=Path, default=ROOT / "target/release/lockgate", help="the binary to measure")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each load, and failovers (default 3)")
    parser.add_argument("--docs", action="store_true", help="write the tables and the plot into docs/")
    options = parser.parse_args()
    if not options.lockgate.is_file():
        parser.error(f"{options.lockgate} is missing; run `make build`")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    binary = options.lockgate.resolve()
    try:
        with servers.Field(binary) as field:
            loads = clusters.measure(field, options.rounds)
        failovers = [failover.measure(binary) for _ in range(options.rounds)]
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    text = report.markdown(machine.describe(ROOT), loads, failovers)
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/topologies.md", text, report.BEGIN, report.END)
        (ROOT / "docs/contributing/benchmarks/masters.svg").write_text(report.plot(loads))
    return 0
