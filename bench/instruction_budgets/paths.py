"""The hot paths. Each sends its next requests only after the last replies, so its batches do not depend on timing."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace

from lock_figures.wire import OWNER, Client
from side_by_side.servers import Target, request

LEASE = b"600000"
RELEASE_SCRIPT = b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"
RELEASE_DIGEST = hashlib.sha1(RELEASE_SCRIPT).hexdigest().encode()

# Sends one round of requests, which is numbered, and returns how many there were.
Round = Callable[[int], int]
Step = Callable[[bytes], bytes]


@dataclass(frozen=True)
class HotPath:
    name: str
    rounds: int
    connect: Callable[[Target, list[Client]], Round]
    is_on_cluster: bool = False


def _connect(target: Target, clients: list[Client]) -> Client:
    clients.append(Client(target))
    return clients[-1]


def _expect(client: Client, prefixes: tuple[bytes, ...] = (b"+OK", b":1", b"$-1")) -> None:
    if not (line := client.line()).startswith(prefixes):
        raise OSError(f"an unexpected reply: {line!r}")


def _pipelines(name: str, depth: int, steps: list[Step], prefix: bytes = b"lock", is_heard: bool = False) -> HotPath:
    """A round takes each step for `depth` new keys."""
    def connect(target: Target, clients: list[Client]) -> Round:
        client = _connect(target, clients)
        client.text(b"SCRIPT", b"LOAD", RELEASE_SCRIPT)
        listener = _connect(target, clients) if is_heard else None
        if listener:
            listener.call(b"SUBSCRIBE", b"lockgate:events")

        def run_round(number: int) -> int:
            for step in steps:
                client.socket.sendall(b"".join(step(b"%s:%06d:%02d" % (prefix, number, at)) for at in range(depth)))
                for _ in range(depth):
                    _expect(client)
                if listener:
                    heard = 0
                    while heard < depth:
                        heard += listener.line().startswith(b"{")
            return depth * len(steps)

        return run_round

    return HotPath(f"{name}, -P {depth}", 300 if depth == 1 else 60, connect)


def _hand_over(target: Target, clients: list[Client]) -> Round:
    """A round is a wait, and the release that ends it."""
    pair = [_connect(target, clients), _connect(target, clients)]
    pair[0].call(b"LOCK.ACQUIRE", b"turns", b"0", b"TTL", LEASE)

    def run_round(number: int) -> int:
        holder, waiter = number % 2, 1 - number % 2
        waiter_name = b"%d" % waiter
        pair[waiter].ask(b"LOCK.ACQUIRE", b"turns", waiter_name, b"TTL", LEASE, b"WAIT", LEASE)
        # Two round trips let the waiter's attempt and the read of its key finish.
        for words in ((b"GET", b"none"), (b"GET", b"none"), (b"LOCK.RELEASE", b"turns", b"%d" % holder)):
            pair[holder].ask(*words)
            _expect(pair[holder])
        _expect(pair[waiter])
        return 1

    return run_round


def _acquire(*options: bytes) -> Step:
    return lambda key: request(b"LOCK.ACQUIRE", key, OWNER, b"TTL", LEASE, *options)


def _release(key: bytes) -> bytes:
    return bytes(request(b"LOCK.RELEASE", key, OWNER))


def _set(*options: bytes) -> Step:
    return lambda key: request(b"SET", key, OWNER, *options, b"PX", LEASE)


def _release_by_script(key: bytes) -> bytes:
    return bytes(request(b"EVALSHA", RELEASE_DIGEST, b"1", key, OWNER))


REFERENCE = _pipelines("forwarded SET", 1, [_set()], b"data")
ALL = [
    REFERENCE,
    _pipelines("forwarded SET", 16, [_set()], b"data"),
    *(_pipelines("SET NX and a release script", depth, [_set(b"NX"), _release_by_script]) for depth in (1, 16)),
    *(_pipelines("acquire and release", depth, [_acquire(), _release]) for depth in (1, 16)),
    HotPath("a wait and its hand-over", 150, _hand_over),
    _pipelines("pairs with a subscriber", 16, [_acquire(), _release], is_heard=True),
    _pipelines("shared acquire and release", 1, [_acquire(b"SHARED"), _release], b"shared"),
    replace(_pipelines("pairs on a cluster", 16, [_acquire(), _release]), is_on_cluster=True),
]
