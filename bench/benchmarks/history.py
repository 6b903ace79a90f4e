"""Measures `LOCK.HISTORY` of one key through two nodes, with and without a full audit log."""

import argparse
import itertools
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from statistics import median

from harness import command
from harness.command import Options, Part
from harness.load import pipeline
from harness.nodes import OWNER, start_node, warm_up
from harness.report import table
from harness.rounds import Figures, Rounds
from servers.topologies import OneServer
from servers.wire import Connection, request

CALLS = 11
LOGS = {"no audit log": False, "a full audit log": True}


def _holds(name: str, count: int) -> Iterator[bytes]:
    """A release right behind its acquire would wait for that one's reply."""
    for numbers in itertools.batched(range(count), 1000, strict=False):
        for call in ("LOCK.ACQUIRE", "LOCK.RELEASE"):
            yield from (request(call, f"{name}:{number}", OWNER) for number in numbers)


def _time_ms(connection: Connection, key: str) -> float:
    started_at = time.perf_counter()
    connection.run("LOCK.HISTORY", key)
    return (time.perf_counter() - started_at) * 1000


def _sample(options: Options, has_log: bool, hold_count: int) -> Figures:
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup)
        folder = cleanup.enter_context(tempfile.TemporaryDirectory())
        configs = [f'audit.file = "{folder}/{number}.jsonl"' if has_log else "" for number in range(2)]
        nodes = [start_node(cleanup, options.binary, upstream, config) for config in configs]
        warm_up(nodes)
        pipeline(nodes[0].port, _holds("job", hold_count), b":")
        pipeline(nodes[0].port, _holds("recent", 1), b":")
        with Connection(nodes[1].port) as connection:
            return {key: median(_time_ms(connection, key) for _ in range(CALLS)) for key in ("recent:0", "job:0")}


def measure(options: Options) -> str:
    # Their records fill the 1.1 GB that the audit log keeps by default.
    hold_count = options.size(1_700_000, 2000)
    rounds = Rounds(options.rounds, list(LOGS), lambda log: _sample(options, LOGS[log], hold_count))
    figures = [("a key that the memory covers, ms", "recent:0"), ("the first key, which the memory has dropped, ms", "job:0")]
    rows = [(label, *(f"{rounds.median(log, key):.1f}" for log in LOGS)) for label, key in figures]
    return table(("", *LOGS), rows, f"The history of one key after {hold_count:,} holds")


def main(parser: argparse.ArgumentParser) -> int:
    return command.run(parser, {"history": Part(measure)}, rounds=1)
