"""How long a first attempt takes under a rule with `fair`, and under the same rule without it."""

import time
import uuid
from collections.abc import Callable
from statistics import median

from lock_figures.wire import LEASE, Client
from side_by_side.servers import Target

ATTEMPTS = 500
ACQUIRE = (
    b"if redis.call('exists', KEYS[1]) == 1 then return 0 end "
    b"redis.call('hset', KEYS[1], ARGV[1], 1) redis.call('pexpire', KEYS[1], ARGV[2]) return 1"
)
RELEASE = b"return redis.call('hdel', KEYS[1], ARGV[1])"
COMPARE_AND_DELETE = b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"

Attempt = Callable[[bytes, bytes], tuple[bytes, ...]]
# For each kind of lock: its attempt, the replies to a grant and to a refusal, and its release script.
LOCKS: dict[str, tuple[Attempt, bytes, bytes, bytes]] = {
    "`SET NX`": (lambda key, token: (b"SET", key, token, b"NX", b"PX", LEASE), b"+OK", b"$-1", COMPARE_AND_DELETE),
    "script on a hash": (lambda key, token: (b"EVAL", ACQUIRE, b"1", key, token, LEASE), b":1", b":0", RELEASE),
}


def _time_s(client: Client, command: tuple[bytes, ...], expected: bytes) -> float:
    started = time.perf_counter()
    reply = client.call(*command)
    elapsed_s = time.perf_counter() - started
    if reply != expected:
        raise OSError(f"{command[0]!r} was answered with {reply!r} instead of {expected!r}")
    return elapsed_s


def measure(plain: Target, fair: Target) -> dict[str, tuple[float, float]]:
    """The median seconds without and with `fair`, for each kind of attempt. The two nodes take turns."""
    clients = [Client(plain), Client(fair)]
    medians = {}
    for title, (attempt, granted, refused, release) in LOCKS.items():
        free: list[list[float]] = [[], []]
        held: list[list[float]] = [[], []]
        for _ in range(ATTEMPTS):
            key, holder, other = (uuid.uuid4().hex.encode() for _ in range(3))
            for side, client in enumerate(clients):
                free[side].append(_time_s(client, attempt(key, holder), granted))
                held[side].append(_time_s(client, attempt(key, other), refused))
                client.call(b"EVAL", release, b"1", key, holder)
        medians[f"{title}, free"] = median(free[0]), median(free[1])
        medians[f"{title}, held"] = median(held[0]), median(held[1])
    for client in clients:
        client.close()
    return medians
