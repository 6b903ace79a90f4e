"""Runs an application's work in several processes, and tells a benchmark how much they get done."""

import json
import multiprocessing
import sys
import time
from collections.abc import Callable, Sequence

PORT = int(sys.argv[1])
_context = multiprocessing.get_context("fork")
_passes = _context.Value("q", 0)


def count_pass() -> None:
    with _passes.get_lock():
        _passes.value += 1


def run(tasks: Sequence[Callable[[], object]]) -> None:
    for task in tasks:
        _context.Process(target=task).start()
    while _passes.value < len(tasks):
        time.sleep(0.01)
    print("ready", flush=True)
    for line in sys.stdin:
        started_at, before = time.monotonic(), _passes.value
        time.sleep(float(line))
        print(json.dumps({"passes": _passes.value - before, "seconds": time.monotonic() - started_at}), flush=True)
