"""Measures a hand-over to one of 50 jobs that wait for any of five locks, beside one among 50 jobs that wait for a single lock."""

import argparse
import time
from collections import deque
from contextlib import ExitStack
from functools import partial
from statistics import median

from harness import command
from harness.command import Options, Part
from harness.nodes import LEASE_MS, start_nodes
from harness.report import judged, table
from harness.rounds import Figures, Rounds
from servers.nodes import Node
from servers.topologies import OneServer
from servers.wait import eventually
from servers.wire import Connection

JOBS = 50
HAND_OVERS = 500
GOAL = 2.0
ONE, ANY = 1, 5
# A deploy lasts long enough for the nodes to finish what the hand-over before has left to do.
HOLD_S = 0.003


def _ask(job: Connection, keys: list[str], owner: str) -> None:
    call = ["LOCK.ACQUIRE"] if len(keys) == ONE else ["LOCK.ACQUIREANY", str(len(keys))]
    job.send(*call, *keys, owner, "TTL", LEASE_MS, "WAIT", LEASE_MS)


def _read_grant(job: Connection, keys: list[str]) -> None:
    """The grant of `LOCK.ACQUIREANY` has the lines of its array and its key before that of the fence."""
    for _ in range(0 if len(keys) == ONE else 3):
        job.line()
    job.expect(b":")


def _sample(nodes: list[Node], hand_overs: int, key_count: int) -> Figures:
    keys = [f"staging:{time.monotonic_ns()}:{number}" for number in range(key_count)]
    with ExitStack() as cleanup:
        observer = cleanup.enter_context(Connection(nodes[0].port))
        waiting: deque[tuple[Connection, str]] = deque()

        def is_queued(owner: str) -> bool:
            observer.send("LOCK.POSITION", keys[-1], owner)
            return observer.line().startswith(b":")

        def enqueue(job: Connection, owner: str) -> None:
            _ask(job, keys, owner)
            eventually("the job waits", lambda: is_queued(owner))
            waiting.append((job, owner))

        jobs = [cleanup.enter_context(Connection(nodes[number % len(nodes)].port)) for number in range(key_count + JOBS)]
        holders = deque((job, f"holder-{key}", key) for job, key in zip(jobs, keys, strict=False))
        for job, owner, key in holders:
            job.run("LOCK.ACQUIRE", key, owner, "TTL", LEASE_MS)
        for number, job in enumerate(jobs[key_count:]):
            enqueue(job, f"first-{number}")
        times_us = []
        for number in range(hand_overs):
            time.sleep(HOLD_S)
            holder, owner, key = holders.popleft()
            job, next_owner = waiting.popleft()
            started_at = time.perf_counter()
            holder.send("LOCK.RELEASE", key, owner)
            _read_grant(job, keys)
            times_us.append((time.perf_counter() - started_at) * 1e6)
            holder.expect(b":1")
            holders.append((job, next_owner, key))
            enqueue(holder, f"later-{number}")
    return {"us": median(times_us)}


def measure(options: Options) -> str:
    rows = []
    for label, node_count in (("one node", 1), ("two nodes", 2)):
        with ExitStack() as cleanup:
            nodes = start_nodes(cleanup, options.binary, OneServer(cleanup), node_count)
            rounds = Rounds(options.rounds, [ONE, ANY], partial(_sample, nodes, options.size(HAND_OVERS, 20)))
        ratio = rounds.ratio(ANY, ONE, "us")
        rows.append((label, *(f"{rounds.median(key_count, 'us'):.0f}" for key_count in rounds.subjects), judged(ratio, ratio <= GOAL)))
    return table(("median hand-over", "one lock, µs", "any of five, µs", "five ÷ one"), rows)


def main(parser: argparse.ArgumentParser) -> int:
    return command.run(parser, {"queues": Part(measure)}, rounds=5)
