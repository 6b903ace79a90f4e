"""Measures a free lock and its release with the Python and Go packages, beside redis-py's Lock and redsync through the same node.

With --docs the table goes to docs/contributing/benchmarks/README.md.
"""

import argparse
import json
import subprocess
from pathlib import Path
from statistics import median

from data_figures.report import header
from lock_figures.report import table
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]
BEGIN = "<!-- packages: begin (written by bench/run packages; text outside these two marks is kept) -->"
END = "<!-- packages: end -->"
GO_ROUND_TRIPS_GOAL = 2
GO_RATIO_GOAL = 1.2


def _to_row(name: str, rounds: list[list[float]]) -> tuple[str, ...]:
    times = (f"{median(times_us):.0f}" for times_us in zip(*rounds, strict=True))
    return (name, *times, f"{median(ours / theirs for theirs, ours in rounds):.2f}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run packages", description=__doc__.split("\n")[0])
    parser.add_argument("--docs", action="store_true", help="write the table into the docs")
    options = parse_with_binary(parser)
    subprocess.run([ROOT / "scripts/setup-tests.sh"], check=True)
    with servers.Field(options.lockgate.resolve()) as field:
        program: list[Path | str] = [ROOT / "target/packages/python/bin/python", "-I", ROOT / "bench/package_figures/time_locks.py"]
        port = field.start(servers.LOCKGATE).port
        rounds = json.loads(subprocess.check_output([*program, str(port)]))
        go = json.loads(subprocess.check_output([ROOT / "bench/package_figures/run_go.sh", ".", f"127.0.0.1:{port}"]))
    rows = [_to_row(name, times) for name, times in rounds.items()]
    figures = table("A free lock and its release, µs", ("", "redis-py's `Lock`", "the package", "ratio"), rows)
    go_columns = ("", "redsync", "the package", f"ratio (goal: at most {GO_RATIO_GOAL})", f"round trips (goal: {GO_ROUND_TRIPS_GOAL})")
    go_figures = table("A free lock and its release in Go, µs", go_columns, [(*_to_row("go-redis", go["rounds"]), f"{go['round_trips']:.1f}")])
    text = f"{header(machine.describe(ROOT))}\n\n{figures}\n\n{go_figures}"
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, BEGIN, END)
    return 0
