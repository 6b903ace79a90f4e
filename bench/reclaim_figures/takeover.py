"""How long after a node's crash its peer protects its locks."""

import time
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from side_by_side import servers

from . import held_locks
from .recovery import GIVE_UP_S, SETTLE_S, await_grant

POLL_INTERVAL_S = 0.05
FILL_BATCH = 100_000
FILL = b"for n = ARGV[1], ARGV[2] do redis.call('set', 'data:' .. n, n) end return 1"
SIZE_OF_NAMES = (
    b"local sum = 0 for _, key in ipairs(redis.call('keys', 'lockgate:leases:*')) do sum = sum + redis.call('memory', 'usage', key) end return sum"
)


@dataclass(frozen=True)
class Takeover:
    duration_s: float
    name_bytes_per_lock: float
    # The locks that the peer does not restore after an empty restart.
    unprotected: int


def measure(binary: Path, count: int, key_count: int) -> Takeover:
    with held_locks.start(binary, reclaims=True) as nodes:
        nodes.acquire(range(count))
        time.sleep(SETTLE_S)
        name_bytes = _fill(nodes.redis, key_count - count)
        time.sleep(SETTLE_S)
        killed_at = time.monotonic()
        nodes.holder.process.kill()
        while "took over the leases" not in nodes.field.log_of(nodes.peer):
            if time.monotonic() > killed_at + GIVE_UP_S:
                raise OSError("the peer has not taken over the locks")
            time.sleep(POLL_INTERVAL_S)
        duration_s = time.monotonic() - killed_at
        nodes.restart_redis_empty()
        await_grant(nodes.peer)
        unprotected = count - nodes.count_stored()
        nodes.peer.process.kill()
        return Takeover(duration_s, name_bytes / count, unprotected)


def _fill(redis: servers.Target, count: int) -> int:
    """Adds data keys, and returns the memory that the stored names used before."""
    client = wire.Client(redis)
    name_bytes = int(client.call(b"EVAL", SIZE_OF_NAMES, b"0")[1:])
    for start in range(0, count, FILL_BATCH):
        client.call(b"EVAL", FILL, b"0", b"%d" % start, b"%d" % (min(start + FILL_BATCH, count) - 1))
    client.close()
    return name_bytes
