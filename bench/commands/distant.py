"""Measures bursts of redsync's TryLock on one rueidis connection, with Redis 5 ms away, directly and through two nodes with the default rules.

With --docs the table goes to docs/contributing/benchmarks/README.md.
"""

import argparse
import json
import subprocess
from pathlib import Path
from statistics import median

from data_figures.report import header
from lock_figures.report import table
from reclaim_figures.recovery import await_grant
from side_by_side import machine, servers
from side_by_side.distance import distant
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]
BEGIN = "<!-- distant: begin (written by bench/run distant; text outside these two marks is kept) -->"
END = "<!-- distant: end -->"
ROUND_TRIP_S = 0.005
KEYS = (100, 10, 1)
RATIO_MAX = 3


def _measure(keys: int, ports: list[int]) -> tuple[str, ...]:
    addresses = (f"127.0.0.1:{port}" for port in ports)
    rounds = json.loads(subprocess.check_output([ROOT / "bench/package_figures/run_go.sh", "./trylocks", str(keys), *addresses]))
    ratio = median(proxied / direct for direct, proxied in rounds)
    times = (f"{median(times_ms):.0f}" for times_ms in zip(*rounds, strict=True))
    return (str(keys), *times, f"{ratio:.1f}" if ratio <= RATIO_MAX else f"**{ratio:.1f}**")


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run distant", description=__doc__.split("\n")[0])
    parser.add_argument("--docs", action="store_true", help="write the table into the docs")
    options = parse_with_binary(parser)
    with servers.Field(options.lockgate.resolve()) as field:
        assert field.redis
        with distant(field.redis.port, ROUND_TRIP_S) as through_nodes, distant(field.start_redis().port, ROUND_TRIP_S) as direct:
            nodes = [field.start_lockgate(f"redis://127.0.0.1:{through_nodes}") for _ in range(2)]
            for node in nodes:
                await_grant(node)
            rows = [_measure(keys, [direct, nodes[0].port]) for keys in KEYS]
    figures = table("100 concurrent calls and their releases, ms", ("keys", "Redis", "Lockgate", f"ratio (goal: at most {RATIO_MAX})"), rows)
    text = f"{header(machine.describe(ROOT))}\n\n{figures}"
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, BEGIN, END)
    return 0
