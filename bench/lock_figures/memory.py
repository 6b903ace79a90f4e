"""What many held locks cost in memory: the proxy, and Redis against a plain SET NX PX."""

import time

from side_by_side import machine, servers
from side_by_side.tell import tell

from . import wire

CONNECTIONS = 50
# As long as a UUID, which is what lock libraries write.
OWNER = b"5f0c2a9e-7b1d-4f6e-8a3c-5d7e9f1b2a4c"
LONG_LEASE = b"3600000"


def measure(field: servers.Field, count: int) -> dict:
    """Bytes per lock in Redis, and the growth of the proxy, with plain holds and with EPHEMERAL ones."""
    each = count // CONNECTIONS
    keys = [[b"orders:%02d:%06d" % (connection, number) for number in range(each)] for connection in range(CONNECTIONS)]

    def streams(*words: bytes) -> list[bytes]:
        return [b"".join(servers.request(*(key if word == b"KEY" else word for word in words)) for key in some) for some in keys]

    side = wire.Client(field.redis)
    found: dict = {"count": each * CONNECTIONS}
    plain = streams(b"SET", b"KEY", OWNER, b"NX", b"PX", LONG_LEASE)
    side.call(b"FLUSHALL")
    wire.pour(field.redis, plain, each, b"+OK")
    found["plain_bytes"] = _flush_and_weigh(side) / found["count"]
    lockgate = field.start(servers.LOCKGATE)
    wire.pour(lockgate, streams(b"GET", b"KEY"), each, b"$-1")
    before = machine.resident_bytes(lockgate.pid)
    wire.pour(lockgate, streams(b"LOCK.ACQUIRE", b"KEY", OWNER, b"TTL", LONG_LEASE), each, b":")
    found["proxy_growth"] = machine.resident_bytes_at_rest(lockgate.pid) - before
    _kill(lockgate)
    found["lock_bytes"] = _flush_and_weigh(side) / found["count"]
    lockgate = field.start(servers.LOCKGATE)
    wire.pour(lockgate, streams(b"GET", b"KEY"), each, b"$-1")
    before = machine.resident_bytes(lockgate.pid)
    ephemeral = streams(b"LOCK.ACQUIRE", b"KEY", OWNER, b"TTL", LONG_LEASE, b"EPHEMERAL")
    held = wire.pour(lockgate, ephemeral, each, b":", stay=True)
    found["ephemeral_growth"] = machine.resident_bytes_at_rest(lockgate.pid) - before
    _kill(lockgate)
    for client in held:
        client.close()
    side.call(b"FLUSHALL")
    side.close()
    tell(f"memory  plain {found['plain_bytes']:.0f} B, lock {found['lock_bytes']:.0f} B; proxy +{found['proxy_growth'] / 2**20:.1f} MiB, "
         f"EPHEMERAL +{found['ephemeral_growth'] / 2**20:.1f} MiB")
    return found


def _used(side: wire.Client) -> int:
    text = side.text(b"INFO", b"memory").decode()
    return int(next(line for line in text.split() if line.startswith("used_memory:")).split(":")[1])


def _kill(lockgate: servers.Target) -> None:
    """A running node would restore its locks after a flush."""
    lockgate.process.kill()
    lockgate.process.wait()


def _flush_and_weigh(side: wire.Client) -> int:
    """By how much used_memory shrinks when all keys go, so that no connection's buffers are counted."""
    time.sleep(0.5)
    full = _used(side)
    side.call(b"FLUSHALL")
    return full - _used(side)
