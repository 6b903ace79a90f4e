"""Measures what reclaim costs while locks are held, and how long it takes after a planned failover and an empty restart.

With --docs the tables go to docs/contributing/benchmarks/README.md.
"""

import argparse
import signal
import sys
from pathlib import Path

from reclaim_figures import holding, planned_failover, recovery, report
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]


def measure(binary: Path, few: int, many: int, rounds: int, failovers: int) -> report.Results:
    return report.Results(
        few,
        many,
        holding=(holding.measure(binary, True, many), holding.measure(binary, False, many)),
        few_restored=(recovery.measure(binary, True, few, rounds), recovery.measure(binary, False, few, rounds)),
        many_restored=recovery.measure(binary, True, many, 1)[0],
        planned={name: planned_failover.measure(binary, start, many, failovers) for name, start in planned_failover.SHARDS.items()},
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run reclaim", description=__doc__.split("\n")[0])
    parser.add_argument("--few", type=int, default=10_000, help="held locks for the delay of grants (default 10,000)")
    parser.add_argument("--many", type=int, default=1_000_000, help="held locks for the other figures (default 1,000,000)")
    parser.add_argument("--rounds", type=int, default=3, help="restarts for the delay of grants (default 3)")
    parser.add_argument("--failovers", type=int, default=2, help="planned failovers of each kind (default 2)")
    parser.add_argument("--docs", action="store_true", help="write the tables into the docs")
    options = parse_with_binary(parser)
    if min(options.few, options.many, options.rounds, options.failovers) < 1:
        parser.error("--few, --many, --rounds and --failovers must be at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = measure(options.lockgate.resolve(), options.few, options.many, options.rounds, options.failovers)
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    text = report.markdown(machine.describe(ROOT), results)
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, report.BEGIN, report.END)
    return 0
