"""Samples where Lockgate spends its CPU time under one load, with perf, and prints the hottest functions.

Runs where the kernel counts no cycles too (virtual machines): it then samples by the CPU clock. The recording is kept in
target/bench/ for `perf report` and flame graphs.
"""

import argparse
import subprocess
from pathlib import Path

from side_by_side import machine, servers, throughput

ROOT = Path(__file__).resolve().parents[2]


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run profile", description=__doc__.split("\n")[0])
    parser.add_argument("--binary", type=Path, default=ROOT / "target" / "release" / "lockgate")
    parser.add_argument("--target", choices=["lockgate", "twemproxy", "haproxy"], default="lockgate")
    parser.add_argument("--command", default="get", help="one of redis-benchmark's tests")
    parser.add_argument("--connections", type=int, default=50)
    parser.add_argument("--depth", type=int, default=1)
    parser.add_argument("--requests", type=int, default=0, help="default: some seconds' worth")
    parser.add_argument("--functions", type=int, default=40, metavar="N")
    parser.add_argument("--inclusive", action="store_true", help="count for each function what it calls, too")
    options = parser.parse_args()

    machine.raise_open_files()
    folder = ROOT / "target" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    recording = folder / f"{options.target}-{options.command}-{options.connections}x{options.depth}.perf"
    kind = next(kind for kind in servers.KINDS if kind.name == options.target)
    cell = throughput.Cell(options.command, options.connections, options.depth)
    requests = options.requests or {1: 300_000, 16: 2_000_000}.get(options.depth, 3_000_000)
    with servers.Field(options.binary.resolve()) as field:
        target = field.start(kind)
        throughput.fill(field)
        before = machine.cpu_seconds(target.pid)
        figures, _ = throughput.run_redis_benchmark(target, cell, requests, prefix=(
            "perf", "record", "-q", "-e", "cpu-clock", "-F", "2999", *(("--call-graph", "dwarf,16384") if options.inclusive else ()),
            "-p", str(target.pid), "-o", str(recording), "--"))
        spent_us = (machine.cpu_seconds(target.pid) - before) * 1e6 / requests
        print(f"{cell}: {float(figures['rps']):,.0f} requests/s, {spent_us:.2f} µs of CPU a request while sampled")
        # While the process lives its symbols are found where they are mapped.
        shown = ["perf", "report", "-i", str(recording), "--stdio", "--percent-limit", "0.3", "--sort", "symbol"]
        shown += ["--children" if options.inclusive else "--no-children", "-g", "none"]
        listed = subprocess.run(shown, capture_output=True, text=True, errors="replace").stdout
    lines = [line.rstrip() for line in listed.splitlines() if line.strip() and not line.startswith("#")]
    print("\n".join(line[:150] for line in lines[:options.functions]))
    print(f"recording: {recording.relative_to(ROOT)}")
    return 0
