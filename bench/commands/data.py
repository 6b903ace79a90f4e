"""Measures what Lockgate costs data that shares a Redis with locks: Redis' instructions, a node's memory, and listing the locks.

It needs valgrind, and Node.js and Chromium from scripts/setup-extra-tests.sh. With --docs the tables go to docs/contributing/benchmarks/README.md.
"""

import argparse
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from data_figures import instructions, listing, memory, report
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

ROOT = Path(__file__).resolve().parents[2]
PARTS: dict[str, Callable[[Path], str]] = {
    "instructions": lambda binary: report.instructions_table(instructions.measure(binary)),
    "memory": lambda binary: report.memory_table(memory.measure(binary)),
    "listing": lambda binary: report.listing_table(listing.measure(binary)),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run data", description=__doc__.split("\n")[0])
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--only", choices=PARTS, help="measure only this part")
    output.add_argument("--docs", action="store_true", help="write the tables into the docs")
    options = parse_with_binary(parser)
    if missing := [program for program in ("valgrind", "node", "chromium") if not shutil.which(program)]:
        parser.error(f"install {' and '.join(missing)} first")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    machine.raise_open_files()
    servers.STARTED_WITHIN_S = 60.0
    try:
        tables = [measure(options.lockgate.resolve()) for name, measure in PARTS.items() if options.only in (None, name)]
    except KeyboardInterrupt:
        return 130
    except (servers.StartFailed, subprocess.SubprocessError, OSError) as failed:
        print(f"failed: {failed}", file=sys.stderr)
        return 1
    text = "\n\n".join([report.header(machine.describe(ROOT)), *tables])
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, report.BEGIN, report.END)
    return 0
