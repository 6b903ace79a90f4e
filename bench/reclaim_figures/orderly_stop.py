"""How long a node with many locks takes to stop, and whether its peer protects them afterwards."""

import time
from dataclasses import dataclass
from pathlib import Path

from . import held_locks
from .recovery import GIVE_UP_S, SETTLE_S, await_grant


@dataclass(frozen=True)
class Stop:
    duration_s: float
    # The locks that the peer does not restore after a further empty restart.
    unprotected: int


def measure(binary: Path, count: int, follows_recovery: bool) -> Stop:
    with held_locks.start(binary, reclaims=True) as nodes:
        nodes.acquire(range(count))
        time.sleep(SETTLE_S)
        if follows_recovery:
            nodes.restart_redis_empty()
            await_grant(nodes.peer)
        signalled_at = time.monotonic()
        nodes.holder.process.terminate()
        nodes.holder.process.wait(GIVE_UP_S)
        duration_s = time.monotonic() - signalled_at
        nodes.restart_redis_empty()
        await_grant(nodes.peer)
        unprotected = count - nodes.count_stored()
        nodes.peer.process.kill()
        return Stop(duration_s, unprotected)
