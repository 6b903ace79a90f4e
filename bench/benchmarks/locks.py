"""Measures the rate of free locks through one node, beside a forwarded SET, on one server, Sentinel and a cluster."""

import argparse
import functools
import hashlib
import itertools
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

from harness import command
from harness.command import Options, Part
from harness.load import Target, pipeline, redis_benchmark
from harness.nodes import LEASE_MS, start_nodes
from harness.report import judged, table
from harness.rounds import Figures, Rounds, tell
from servers.topologies import (
    SLOTS,
    Cluster,
    OneServer,
    Topology,
    WithSentinel,
    key_slot,
)
from servers.wire import request

MIN_RATE_RATIO = 0.7
# By the depth of the pipeline.
REQUESTS = {1: 30_000, 16: 128_000}
WARM_UP_REQUESTS = 2_000
# With two random numbers no key is drawn twice, so every lock is free.
ID = "__rand_int____rand_int__"
TOKEN = "5f0c2a9e7b1d4f6e8a3c__rand_int__"
# An acquire's reads and writes. It names the other keys of the slot itself, because redis-benchmark cannot repeat a random number.
LEAST_SCRIPT = f"""
local key, call = KEYS[1], redis.call
if call('EXISTS', key, 'q:{{' .. key .. '}}') > 0 then return 0 end
call('SET', 'fence:{{' .. key .. '}}', call('TIME')[1], 'GET')
call('SET', key, ARGV[1], 'PX', '{LEASE_MS}')
return 1
"""
FORWARDED, SET_NX, ACQUIRE, LEAST = "a forwarded `SET`", "`SET NX` on a lock key", "`LOCK.ACQUIRE … WAIT`", "the least script, forwarded"
IN_NEW_SLOTS = f"{ACQUIRE} on a new cluster"
COMMANDS = {
    FORWARDED: f"SET cache:{ID} {TOKEN} PX {LEASE_MS}",
    SET_NX: f"SET order:{ID} {TOKEN} NX PX {LEASE_MS}",
    ACQUIRE: f"LOCK.ACQUIRE stock:{ID} {TOKEN} TTL {LEASE_MS} WAIT 10000",
    IN_NEW_SLOTS: f"LOCK.ACQUIRE stock:{ID} {TOKEN} TTL {LEASE_MS} WAIT 10000",
    LEAST: f"EVALSHA {hashlib.sha1(LEAST_SCRIPT.encode()).hexdigest()} 1 stock:{ID} {TOKEN}",
}


class Upstream(NamedTuple):
    title: str
    start: Callable[[ExitStack], Topology]
    fair_keys: str = "*"
    loads: tuple[str, ...] = (FORWARDED, SET_NX, ACQUIRE)


UPSTREAMS = [
    Upstream("One server", OneServer),
    Upstream("Sentinel", WithSentinel),
    # Under a rule for its keys, the least script would not only be forwarded.
    Upstream("A cluster of three masters", Cluster, "order:*", tuple(COMMANDS)),
]


@functools.cache
def _key_of_each_slot() -> list[str]:
    keys: dict[int, str] = {}
    names = (f"used:{number}" for number in itertools.count())
    while len(keys) < SLOTS:
        name = next(names)
        keys.setdefault(key_slot(name), name)
    return list(keys.values())


def _use_all_slots(port: int) -> None:
    """The first lock in a slot also creates its counter, and checks the master for that."""
    for name in ("LOCK.ACQUIRE", "LOCK.RELEASE"):
        pipeline(port, (request(name, key, "owner") for key in _key_of_each_slot()), b":")


def _sample(options: Options, upstream: Upstream, topology: Topology, depth: int, load: str) -> Figures:
    """Each sample has a new node, because a running one would restore the locks that the flush removes."""
    for master in topology.masters:
        master.run("FLUSHALL")
        master.run("SCRIPT", "LOAD", LEAST_SCRIPT)
    with ExitStack() as cleanup:
        nodes = start_nodes(cleanup, options.binary, topology, 1, library_key=f"order:{0:024}", arguments=("--fair", upstream.fair_keys))
        send = functools.partial(redis_benchmark, Target(nodes, topology.masters), COMMANDS[load], depth=depth)
        if isinstance(topology, Cluster) and load in (SET_NX, ACQUIRE):
            _use_all_slots(nodes[0].port)
        send(WARM_UP_REQUESTS)
        return send(options.size(REQUESTS[depth], WARM_UP_REQUESTS))


def _table(options: Options, upstream: Upstream) -> str:
    tell(upstream.title)
    rows = []
    with ExitStack() as cleanup:
        topology = upstream.start(cleanup)
        for depth in REQUESTS:
            rounds = Rounds(options.rounds, upstream.loads, functools.partial(_sample, options, upstream, topology, depth))
            for load in upstream.loads:
                ratio = rounds.ratio(load, FORWARDED, "rate")
                cpu = (f"{rounds.median(load, figure):.2f}" for figure in ("front_us", "behind_us"))
                rows.append((f"{load}, `-P {depth}`", f"{rounds.median(load, 'rate'):,.0f}", judged(ratio, ratio >= MIN_RATE_RATIO or load == LEAST), *cpu))
    return table(("", "requests/s", "rate ÷ a forwarded `SET`", "Lockgate's CPU, µs", "Redis' CPU, µs"), rows, upstream.title)


def measure(options: Options) -> str:
    return "\n\n".join(_table(options, upstream) for upstream in UPSTREAMS if options.selects(upstream.title))


def main(parser: argparse.ArgumentParser) -> int:
    return command.run(parser, {"locks": Part(measure)}, rounds=5, rows="upstreams")
