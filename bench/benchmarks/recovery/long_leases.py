"""What it costs to copy a lease of over a minute to a peer."""

import functools
from contextlib import ExitStack

from harness.command import Options
from harness.load import Target, redis_benchmark
from harness.nodes import OWNER, start_nodes
from harness.report import judged, table
from harness.rounds import Figures, Rounds
from servers.topologies import OneServer

SHORT_MS, LONG_MS = 60_000, 600_000
# By the number of clients: the requests of a sample, and the least ratio of the rates.
LOADS = {1: (10_000, 0.5), 50: (60_000, 0.7)}
WARM_UP_REQUESTS = 1_000


def _sample(options: Options, clients: int, lease_ms: int) -> Figures:
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup)
        target = Target(start_nodes(cleanup, options.binary, upstream), upstream.masters)
        send = functools.partial(redis_benchmark, target, f"LOCK.ACQUIRE job:__rand_int____rand_int__ {OWNER} TTL {lease_ms}", connections=clients)
        send(WARM_UP_REQUESTS)
        return send(options.size(LOADS[clients][0], WARM_UP_REQUESTS))


def measure(options: Options) -> str:
    rows = []
    for clients, (_, ratio_min) in LOADS.items():
        rounds = Rounds(options.rounds, [SHORT_MS, LONG_MS], functools.partial(_sample, options, clients))
        ratio = rounds.ratio(LONG_MS, SHORT_MS, "rate")
        rows.append((str(clients), *(f"{rounds.median(lease_ms, 'rate'):,.0f}" for lease_ms in rounds.subjects), judged(ratio, ratio >= ratio_min)))
    return table(("clients", "grants/s, 1 minute", "grants/s, 10 minutes", "ratio"), rows, "Long leases")
