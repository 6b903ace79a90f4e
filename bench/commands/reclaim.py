"""Measures what reclaim costs while locks are held, and in failovers, restarts, reshardings, orderly stops and crashes.

With --docs the tables go to docs/contributing/benchmarks/README.md.
"""

import argparse
import signal
import sys
from pathlib import Path

from reclaim_figures import (
    holding,
    messages,
    orderly_stop,
    planned_failover,
    recovery,
    report,
    resharding,
    strict,
    takeover,
)
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]


def measure_reclaim(binary: Path, options: argparse.Namespace) -> str:
    few, many, rounds = options.few, options.many, options.rounds
    return report.reclaim_tables(report.Results(
        few,
        many,
        holding=(holding.measure(binary, True, many), holding.measure(binary, False, many)),
        few_restored=(recovery.measure(binary, True, few, rounds), recovery.measure(binary, False, few, rounds)),
        many_restored=recovery.measure(binary, True, many, 1)[0],
        planned={name: planned_failover.measure(binary, start, many, options.failovers) for name, start in planned_failover.SHARDS.items()},
    ))


def measure_resharding(binary: Path, options: argparse.Namespace) -> str:
    return report.resharding_tables(options.moves, {method: resharding.measure(binary, method, options.moves) for method in resharding.METHODS})


def measure_messages(binary: Path, options: argparse.Namespace) -> str:
    cases = [(count, has_dead_node) for count in options.nodes for has_dead_node in (False, True)]
    return report.messages_tables({case: messages.measure(binary, *case) for case in cases})


def measure_stop(binary: Path, options: argparse.Namespace) -> str:
    count = options.stop_locks
    return report.stop_tables(count, orderly_stop.measure(binary, count, False), orderly_stop.measure(binary, count, True))


def measure_takeover(binary: Path, options: argparse.Namespace) -> str:
    few, many = ((count, takeover.measure(binary, count, options.keys)) for count in (options.few, options.many))
    return report.takeover_tables(options.keys, few, many)


def measure_strict(binary: Path, options: argparse.Namespace) -> str:
    return strict.tables(strict.measure(binary, False, options.rounds), strict.measure(binary, True, options.rounds))


PARTS = {
    "reclaim": measure_reclaim,
    "resharding": measure_resharding,
    "messages": measure_messages,
    "stop": measure_stop,
    "takeover": measure_takeover,
    "strict": measure_strict,
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/run reclaim", description=__doc__.split("\n")[0])
    parser.add_argument("--only", choices=PARTS, nargs="+", default=list(PARTS), help="the parts to measure (default all)")
    parser.add_argument("--few", type=int, default=10_000, help="held locks for the delay of grants, and a small takeover (default 10,000)")
    parser.add_argument("--many", type=int, default=1_000_000, help="held locks for the other figures of the parts `reclaim` and `takeover` (default 1,000,000)")
    parser.add_argument("--rounds", type=int, default=3, help="restarts for the delay of grants (default 3)")
    parser.add_argument("--failovers", type=int, default=2, help="planned failovers of each kind (default 2)")
    parser.add_argument("--moves", type=int, default=48, help="slot moves of each kind in a resharding (default 48)")
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 12, 48], help="nodes whose messages are counted (default 2 12 48)")
    parser.add_argument("--stop-locks", type=int, default=200_000, help="held locks of the node that stops (default 200,000)")
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys in Redis at a takeover, locks included (default 10,000,000)")
    parser.add_argument("--docs", action="store_true", help="write the tables into the docs")
    options = parse_with_binary(parser)
    if min(options.few, options.many, options.rounds, options.failovers, options.moves, options.stop_locks) < 1:
        parser.error("--few, --many, --rounds, --failovers, --moves and --stop-locks must be at least 1")
    if min(options.nodes) < 2:
        parser.error("--nodes must be at least 2")
    return options


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    header = report.header(machine.describe(ROOT))
    for part in options.only:
        try:
            text = f"{header}\n\n{PARTS[part](options.lockgate.resolve(), options)}"
        except KeyboardInterrupt:
            return 130
        except (servers.StartFailed, OSError) as failed:
            print(f"failed: {failed}", file=sys.stderr)
            return 1
        print(text, end="\n\n", flush=True)
        if options.docs:
            write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, *report.marks(part))
    return 0
