"""Runs a test that measures time on the release build, and prints its result."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def print_result(selection: list[str], prefix: str) -> int:
    """Prints the lines that start with `prefix`. Fails if the test does, or if no test has printed such a line."""
    command = ["cargo", "test", "--release", *selection, "--", "--nocapture"]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    lines = [line for line in done.stdout.splitlines() if line.startswith(prefix)]
    if done.returncode != 0 or not lines:
        print(done.stdout, file=sys.stderr)
        return 1
    print(*lines, sep="\n")
    return 0
