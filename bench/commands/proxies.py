"""Measures direct Redis, Lockgate, HAProxy in TCP mode and twemproxy side by side, and writes docs/contributing/benchmarks/README.md.

All of them stand in front of one and the same Redis, on free loopback ports, each with one worker thread; every load goes to
each of them in turn, in several rounds, and medians are told. Raw figures go to target/bench/ as JSON.
"""

import argparse
import json
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from side_by_side import calls, latency, machine, memory, pause, report, servers, targets, throughput
from side_by_side.tell import tell

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/contributing/benchmarks/README.md"
STAGES = ("throughput", "latency", "memory", "pauses", "calls")
DEFAULT_STAGES = [stage for stage in STAGES if stage != "calls"]
# Connections and depth. The other combinations show nothing that these do not.
DEFAULT_LOADS = [(1, 1), (50, 1), (50, 16), (50, 64), (500, 1)]
DEFAULT_KINDS = (servers.DIRECT, servers.LOCKGATE, servers.LOCKGATE_2, servers.HAPROXY, servers.TWEMPROXY)
PROGRAMS = ("redis-server", "redis-benchmark", "haproxy", "nutcracker")


def main() -> int:
    options = arguments()
    if options.report:
        print(report.markdown(json.loads(options.report.read_text())))
        return 0
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, signal.default_int_handler)
    try:
        make_ready(options)
        results = run(options)
    except KeyboardInterrupt:
        tell("interrupted; everything that was started has been stopped")
        return 130
    except (servers.StartFailed, throughput.LoadFailed, subprocess.CalledProcessError, OSError) as failed:
        tell(f"failed: {failed}")
        return 1
    text = report.markdown(results)
    print(text)
    if options.docs:
        report.write_between_marks(PAGE, text)
        tell(f"written to {PAGE.relative_to(ROOT)}")
    missed = [verdict.figure for verdict in targets.judge(results) if not verdict.met]
    tell(f"not reached: {'; '.join(missed)}" if missed else "every figure that was measured is reached")
    return 0


def arguments() -> argparse.Namespace:
    whole_numbers = lambda text: [int(part) for part in text.split(",")]
    words = lambda text: text.split(",")
    parser = argparse.ArgumentParser(prog="bench/run proxies", description=__doc__.split("\n")[0])
    parser.add_argument("--quick", action="store_true", help="fewer and shorter rounds; writes no page")
    parser.add_argument("--rounds", type=int, help="rounds of every load (default 3)")
    parser.add_argument("--seconds", type=float, help="how long one load goes to one target in a round (default 0.6)")
    parser.add_argument("--targets", type=words, help="of " + ",".join(kind.name for kind in servers.KINDS)
                        + "; direct is always among them (default all but other)")
    parser.add_argument("--depths", type=whole_numbers, help="requests under way per connection (default 1, and 16 and 64 with 50 connections)")
    parser.add_argument("--connections", type=whole_numbers, help="connections (default 1,50,500)")
    parser.add_argument("--commands", type=words, help="of redis-benchmark's tests (default get)")
    parser.add_argument("--idle", type=int, help="idle connections to weigh (default 10000)")
    parser.add_argument("--stages", type=words, default=DEFAULT_STAGES, help="of " + ",".join(STAGES) + " (default all but calls)")
    parser.add_argument("--lockgate", type=Path, help="a binary to measure (default: target/release/lockgate, built first)")
    parser.add_argument("--other", type=Path, help="a second Lockgate binary, measured beside the first")
    parser.add_argument("--docs", action=argparse.BooleanOptionalAction, help="write the docs (default for a full run)")
    parser.add_argument("--no-install", action="store_true", help="fail where a program is missing, instead of scripts/setup-bench.sh")
    parser.add_argument("--report", type=Path, metavar="JSON", help="measure nothing; print the tables of an earlier run")
    options = parser.parse_args()

    full = not (options.quick or options.rounds or options.seconds or options.targets or options.other or options.commands
                or options.idle or options.stages != DEFAULT_STAGES or options.depths or options.connections)
    options.docs = full if options.docs is None else options.docs
    options.rounds = options.rounds or (1 if options.quick else 3)
    options.seconds = options.seconds or (0.3 if options.quick else 0.6)
    options.commands = options.commands or ["get"]
    options.idle = options.idle or (3_000 if options.quick else 10_000)
    names = {kind.name: kind for kind in servers.KINDS}
    unknown = [name for name in options.targets or [] if name not in names] + [stage for stage in options.stages if stage not in STAGES]
    if unknown:
        parser.error(f"unknown: {', '.join(unknown)}")
    wanted = {names[name] for name in options.targets} if options.targets else set(DEFAULT_KINDS)
    if options.other:
        wanted.add(servers.OTHER)
    elif servers.OTHER in wanted:
        parser.error("the target 'other' needs --other PATH")
    options.kinds = [kind for kind in servers.KINDS if kind in wanted | {servers.DIRECT}]
    return options


def make_ready(options: argparse.Namespace) -> None:
    """Programs are installed, the binary is built, we may open enough files."""
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    if missing and options.no_install:
        raise OSError(f"missing: {', '.join(missing)}; scripts/setup-bench.sh installs them")
    if missing:
        subprocess.run([ROOT / "scripts" / "setup-bench.sh"], check=True)
    ours = {servers.LOCKGATE, servers.LOCKGATE_2} & set(options.kinds)
    if options.lockgate is None and ours:
        tell("building the release")
        subprocess.run(["cargo", "build", "--release", "--locked"], cwd=ROOT, check=True)
    options.lockgate = (options.lockgate or ROOT / "target" / "release" / "lockgate").resolve()
    options.other = options.other and options.other.resolve()
    machine.raise_open_files()


def run(options: argparse.Namespace) -> dict:
    folder = ROOT / "target" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    kept = folder / time.strftime("%Y%m%d-%H%M%S.json", time.gmtime())
    results: dict = {"about": about(options), "targets": [kind.name for kind in options.kinds]}
    loads = DEFAULT_LOADS
    if options.connections or options.depths:
        loads = [(connections, depth) for connections in options.connections or [1, 50, 500] for depth in options.depths or [1, 16, 64]]
    cells = [throughput.Cell(command, *load) for command in options.commands for load in loads]

    def keep(stage: str, found: object) -> None:
        results[stage] = found
        kept.write_text(json.dumps(results, indent=1))

    with servers.Field(options.lockgate, options.other) as field:
        # Each stage has processes of its own: what an earlier load made them hold is none of its figures.
        if "latency" in options.stages:
            with_all(field, options.kinds, lambda running: keep("latency", latency.measure(running, 3.0 if options.quick else 10.0)))
        if "throughput" in options.stages:
            keep("throughput", throughput.measure(field, options.kinds, cells, options.rounds, options.seconds))
        if "calls" in options.stages and calls.available():
            some = [cell for cell in cells if cell.command == "get" and (cell.connections == 50 or cell.depth == 1)]
            with_all(field, options.kinds, lambda running: keep("calls", calls.measure(field.redis, running, some)))
        if "pauses" in options.stages:
            rounds, seconds = (1, 0.5) if options.quick else (3, 0.7)
            throughput.fill(field)
            keep("pauses", pause.measure(field, options.kinds, rounds, seconds))
        if "memory" in options.stages:
            keep("memory", memory.measure(field, options.kinds, options.idle, settle_s=5.0 if options.quick else 15.0))
    shutil.copy(kept, folder / "latest.json")
    tell(f"raw figures in {kept.relative_to(ROOT)}")
    return results


def with_all(field: servers.Field, kinds: list[servers.Kind], measure: Callable[[list[servers.Target]], None]) -> None:
    """Runs one stage on a fresh process of every kind, all of them up at once."""
    throughput.fill(field)
    running = [field.start(kind) for kind in kinds]
    measure(running)
    for target in running:
        if target.is_proxy:
            field.stop(target)


def about(options: argparse.Namespace) -> dict:
    versions = [
        "Redis " + machine.first_line("redis-server", "--version").partition("v=")[2].partition(" ")[0],
        "HAProxy " + (machine.first_line("haproxy", "-v").split() + ["", "", "?"])[2],
        "twemproxy " + machine.first_line("nutcracker", "--version").rpartition("-")[2],
        machine.first_line("redis-benchmark", "--version"),
    ]
    return {**machine.describe(ROOT), "versions": versions, "rounds": options.rounds, "seconds": options.seconds}
