"""The time from an empty restart of Redis to the next grant, and what other commands wait meanwhile."""

import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from side_by_side import servers

from . import held_locks

# Locks are read once when they are a second old. The restart comes after that.
SETTLE_S = 3.0
GET_INTERVAL_S = 0.002
GIVE_UP_S = 300.0


@dataclass(frozen=True)
class Recovery:
    first_grant_s: float
    # How many of the held locks the server had at that grant.
    restored: int
    # The round trips of a GET through the node that restores them.
    get_times_s: list[float]


def measure(binary: Path, reclaims: bool, count: int, rounds: int) -> list[Recovery]:
    with held_locks.start(binary, reclaims) as nodes:
        nodes.acquire(range(count))
        return [_restart(nodes) for _ in range(rounds)]


def _restart(nodes: held_locks.Nodes) -> Recovery:
    time.sleep(SETTLE_S)
    nodes.restart_redis_empty()
    restarted_at = time.monotonic()
    with ThreadPoolExecutor() as threads:
        grant = threads.submit(await_grant, nodes.peer)
        get_times_s = _time_gets(nodes.holder, grant)
    return Recovery(grant.result() - restarted_at, nodes.count_stored(), get_times_s)


def await_grant(node: servers.Target) -> float:
    """Acquires and releases a free lock, and returns when it was granted."""
    client, give_up = wire.Client(node), time.monotonic() + GIVE_UP_S
    client.socket.settimeout(GIVE_UP_S)
    while not (reply := client.call(b"LOCK.ACQUIRE", b"probe", wire.OWNER)).startswith(b":"):
        if time.monotonic() > give_up:
            raise OSError(f"no grant after the restart: {reply!r}")
        time.sleep(GET_INTERVAL_S)
    granted_at = time.monotonic()
    client.call(b"LOCK.RELEASE", b"probe", wire.OWNER)
    client.close()
    return granted_at


def _time_gets(node: servers.Target, until: Future[float]) -> list[float]:
    client, times_s = wire.Client(node), list[float]()
    # The first reply waits for the node to reconnect, with or without reclaim.
    client.call(b"GET", b"data")
    while not times_s or not until.done():
        sent_at = time.monotonic()
        if (reply := client.call(b"GET", b"data")) != b"$-1":
            raise OSError(f"a GET during the recovery got {reply!r}")
        times_s.append(time.monotonic() - sent_at)
        time.sleep(GET_INTERVAL_S)
    client.close()
    return times_s
