"""Measures what locks cost through Lockgate, beside what people use without it, and which figures are reached.

One Redis, one or two Lockgates with one worker thread each, free loopback ports; rounds interleaved, medians told. Raw figures go to
target/bench/ as JSON, with --docs the tables go to docs/contributing/benchmarks/README.md.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from data_figures import nodes
from lock_figures import async_calls, crowd, hand_over, memory, rates, redis_instructions, report, script_text
from side_by_side import machine, servers
from side_by_side.report import write_between_marks
from side_by_side.tell import tell

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/contributing/benchmarks/README.md"
STAGES = ("instructions", "script-text", "rates", "hand-over", "async", "memory", "crowd")


def main() -> int:
    options = arguments()
    if options.report:
        print(report.markdown(json.loads(options.report.read_text())))
        return 0
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, signal.default_int_handler)
    try:
        if options.lockgate is None:
            tell("building the release")
            subprocess.run(["cargo", "build", "--release", "--locked"], cwd=ROOT, check=True)
            options.lockgate = ROOT / "target" / "release" / "lockgate"
        results = run(options)
    except KeyboardInterrupt:
        tell("interrupted; everything that was started has been stopped")
        return 130
    except (servers.StartFailed, subprocess.CalledProcessError, OSError) as failed:
        tell(f"failed: {failed}")
        return 1
    text = report.markdown(results)
    print(text)
    if options.docs:
        write_between_marks(PAGE, text, report.BEGIN, report.END)
        tell(f"written to {PAGE.relative_to(ROOT)}")
    missed = [verdict.figure for verdict in report.judge(results) if not verdict.met]
    tell(f"not reached: {'; '.join(missed)}" if missed else "every figure that was measured is reached")
    return 0


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/run locks", description=__doc__.split("\n")[0])
    parser.add_argument("--quick", action="store_true", help="fewer rounds and smaller loads")
    parser.add_argument("--rounds", type=int, help="rounds of each load (default 5)")
    parser.add_argument("--stages", type=lambda text: text.split(","), default=list(STAGES), help="of " + ",".join(STAGES) + " (default all)")
    parser.add_argument("--lockgate", type=Path, help="a binary to measure (default: target/release/lockgate, built first)")
    parser.add_argument("--profiles", type=Path, metavar="FOLDER", help="keep Redis' profiles of the stage `instructions` there, for callgrind_annotate")
    parser.add_argument("--docs", action="store_true", help="write the tables into the docs")
    parser.add_argument("--report", type=Path, metavar="JSON", help="measure nothing; print the tables of an earlier run")
    options = parser.parse_args()
    unknown = [stage for stage in options.stages if stage not in STAGES]
    if unknown:
        parser.error(f"unknown: {', '.join(unknown)}")
    options.rounds = options.rounds or (2 if options.quick else 5)
    options.lockgate = options.lockgate and options.lockgate.resolve()
    return options


def run(options: argparse.Namespace) -> dict:
    folder = ROOT / "target" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    kept = folder / time.strftime("locks-%Y%m%d-%H%M%S.json", time.gmtime())
    version = machine.first_line("redis-server", "--version").partition("v=")[2].partition(" ")[0]
    results: dict = {"about": {**machine.describe(ROOT), "versions": [f"Redis {version}"], "rounds": options.rounds}}
    files = machine.raise_open_files()
    # Each waiter is a connection of ours and one of Lockgate's.
    waiters = min(1_000 if options.quick else 10_000, files - 500)
    os.environ["LOCKGATE_MAX_QUEUE"] = "20000"

    def keep(stage: str, found: object) -> None:
        results[stage] = found
        kept.write_text(json.dumps(results, indent=1))

    with servers.Field(options.lockgate) as field:
        # Each stage has processes of its own: what an earlier load made them hold is none of its figures.
        if "instructions" in options.stages:
            keep("instructions", redis_instructions.measure(options.lockgate, 1_000 if options.quick else 6_000, options.profiles))
        if "script-text" in options.stages:
            keep("script_text", script_text.measure(options.lockgate))
        if "rates" in options.stages:
            keep("rates", rates.measure(options.lockgate, options.rounds, 0.25 if options.quick else 1.0))
        if "hand-over" in options.stages:
            first, second = (node.target for node in nodes.start(field, field.redis, nodes.FAIR))
            site = next((ROOT / "target" / "test-venv" / "lib").glob("python3*/site-packages"), None)
            keep("hand_over", hand_over.measure(field, first, second, 300 if options.quick else 3_000, site))
            field.stop(first)
            field.stop(second)
        if "async" in options.stages:
            keep("async", async_calls.measure(options.lockgate, min(10_000, files - 500), 300 if options.quick else 3_000))
        if "memory" in options.stages:
            keep("memory", memory.measure(field, 20_000 if options.quick else 100_000))
        if "crowd" in options.stages:
            keep("crowd", crowd.measure(field, waiters, options.rounds, 200 if options.quick else 500))
    shutil.copy(kept, folder / "locks-latest.json")
    tell(f"raw figures in {kept.relative_to(ROOT)}")
    return results
