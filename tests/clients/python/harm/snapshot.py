"""The keys of a deployment, read directly from its masters."""

from typing import NamedTuple

# Lockgate's own keys, and the locks with which the test probes the nodes.
IGNORED_PREFIXES = (b"lockgate:", b"probe:")
NO_EXPIRY = -1

READ_BY_TYPE = {
    b"string": lambda pipeline, key: pipeline.get(key),
    b"hash": lambda pipeline, key: pipeline.hgetall(key),
    b"list": lambda pipeline, key: pipeline.lrange(key, 0, -1),
    b"zset": lambda pipeline, key: pipeline.zrange(key, 0, -1, withscores=True),
    b"stream": lambda pipeline, key: pipeline.xrange(key),
}


class Entry(NamedTuple):
    value: object
    expires_at_ms: int

    def matches(self, other, tolerance_ms):
        if other is None or self.value != other.value:
            return False
        return abs(self.expires_at_ms - other.expires_at_ms) <= tolerance_ms


def take_snapshot(topology):
    """Returns an `Entry` for each key."""
    snapshot = {}
    for master in topology.masters:
        keys = [key for key in master.client.keys("*") if not key.startswith(IGNORED_PREFIXES)]
        pipeline = master.client.pipeline(transaction=False)
        for key in keys:
            pipeline.type(key)
        for key, kind in zip(keys, pipeline.execute(), strict=True):
            READ_BY_TYPE[kind](pipeline, key)
            pipeline.pexpiretime(key)
        replies = pipeline.execute()
        snapshot.update(zip(map(bytes.decode, keys), map(Entry, replies[::2], replies[1::2]), strict=True))
    return snapshot
