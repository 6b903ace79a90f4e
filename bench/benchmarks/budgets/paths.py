"""The hot paths. Each sends its next requests only after the last replies, so its batches do not depend on timing."""

import enum
import hashlib
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace

from harness.nodes import LEASE_MS, RELEASE_SCRIPT
from servers.nodes import Node
from servers.wire import Connection, Word, request

RELEASE_DIGEST = hashlib.sha1(RELEASE_SCRIPT.encode()).hexdigest()
# The longest lease that is not copied to a peer.
SHORT_LEASE_MS = 60_000
COUNTERS = 100
COUNTER_SCRIPT = "local count = redis.call('INCR', KEYS[1]) if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return count"
COUNTER_DIGEST = hashlib.sha1(COUNTER_SCRIPT.encode()).hexdigest()
GRANTED_OR_DONE = (b"+OK", b":1", b"$-1")

# Sends one round of requests, which is numbered, and returns how many there were.
Round = Callable[[int], int]
# Returns the requests for a key and its token.
Step = Callable[[bytes, bytes], list[bytes]]


class Setup(enum.Enum):
    ONE_NODE = enum.auto()
    CLUSTER = enum.auto()
    # With `--fair '*'`.
    TWO_NODES = enum.auto()


@dataclass(frozen=True)
class HotPath:
    name: str
    rounds: int
    connect: Callable[[list[Node], ExitStack], Round]
    setup: Setup = Setup.ONE_NODE


def _connect(node: Node, clients: ExitStack) -> Connection:
    return clients.enter_context(Connection(node.port))


def _connect_to_each(nodes: list[Node], clients: ExitStack, script: str) -> list[Connection]:
    connected = [_connect(node, clients) for node in nodes]
    for client in connected:
        client.run("SCRIPT", "LOAD", script)
    return connected


def _pipelines(name: str, depth: int, steps: list[Step], prefix: bytes = b"lock", is_heard: bool = False) -> HotPath:
    """A round takes each step for `depth` new keys, with a new token for each. The nodes take turns."""
    def connect(nodes: list[Node], clients: ExitStack) -> Round:
        callers = _connect_to_each(nodes, clients, RELEASE_SCRIPT)
        listener = _connect(nodes[0], clients) if is_heard else None
        if listener:
            listener.run(b"SUBSCRIBE", b"lockgate:events")

        def run_round(number: int) -> int:
            client = callers[number % len(callers)]
            locks = [(b"%s:%06d:%02d" % (prefix, number, at), uuid.uuid4().hex.encode()) for at in range(depth)]
            replies = 0
            for step in steps:
                requests = [one for key, token in locks for one in step(key, token)]
                client.socket.sendall(b"".join(requests))
                for _ in requests:
                    client.expect(*GRANTED_OR_DONE)
                replies += len(requests)
                if listener:
                    heard = 0
                    while heard < depth:
                        heard += listener.line().startswith(b"{")
            return replies

        return run_round

    return HotPath(f"{name}, -P {depth}", 300 if depth == 1 else 60, connect)


def _hand_over(nodes: list[Node], clients: ExitStack) -> Round:
    """A round is a wait, and the release that ends it. With two nodes, the lock goes from one to the other."""
    ends = (nodes[0], nodes[-1])
    pair = [_connect(node, clients) for node in ends]
    bystanders = [_connect(node, clients) for node in ends]
    pair[0].run(b"LOCK.ACQUIRE", b"turns", b"0", b"TTL", LEASE_MS)

    def run_round(number: int) -> int:
        holder, waiter = number % 2, 1 - number % 2
        pair[waiter].send(b"LOCK.ACQUIRE", b"turns", b"%d" % waiter, b"TTL", LEASE_MS, b"WAIT", LEASE_MS)
        # Two round trips through its node let the waiter's attempt and the read of its key finish.
        for _ in range(2):
            bystanders[waiter].run(b"GET", b"none")
        pair[holder].send(b"LOCK.RELEASE", b"turns", b"%d" % holder)
        pair[holder].expect(*GRANTED_OR_DONE)
        pair[waiter].expect(*GRANTED_OR_DONE)
        return 1

    return run_round


def _data(name: str, pipelines_of_round: Callable[[int], list[list[bytes]]]) -> HotPath:
    """Commands on data that look like those of locks. The nodes take turns, in such a way that each counter is used through both."""
    def connect(nodes: list[Node], clients: ExitStack) -> Round:
        callers = _connect_to_each(nodes, clients, COUNTER_SCRIPT)

        def run_round(number: int) -> int:
            client = callers[(number + number // COUNTERS) % len(callers)]
            pipelines = pipelines_of_round(number)
            for pipeline in pipelines:
                client.socket.sendall(b"".join(pipeline))
                for _ in pipeline:
                    client.expect(b"+OK", b":", b"$-1")
            return sum(map(len, pipelines))

        return run_round

    return HotPath(name, 800, connect)


def _cache_entry(number: int) -> list[list[bytes]]:
    key = f"cache:page:{number}"
    return [[request("SET", key, f"<p>page {number}</p>")], [request("EXPIRE", key, 3600)], [request("DEL", key)]]


def _counter_script(number: int) -> list[list[bytes]]:
    return [[request("EVALSHA", COUNTER_DIGEST, 1, f"calls:{number % COUNTERS}", 3600)]]


def _counter_pipeline(number: int) -> list[list[bytes]]:
    key = f"hits:{number % COUNTERS}"
    return [[request("SET", key, 0, "NX", "EX", 3600), request("INCR", key)]]


def _on_two_nodes(path: HotPath) -> HotPath:
    return replace(path, name=f"two nodes: {path.name}", setup=Setup.TWO_NODES)


def _acquire(*options: Word, lease_ms: int = LEASE_MS) -> Step:
    return lambda key, owner: [request(b"LOCK.ACQUIRE", key, owner, b"TTL", lease_ms, *options)]


def _release(key: bytes, owner: bytes) -> list[bytes]:
    return [request(b"LOCK.RELEASE", key, owner)]


def _set(*options: Word, lease_ms: int = SHORT_LEASE_MS) -> Step:
    return lambda key, token: [request(b"SET", key, token, *options, b"PX", lease_ms)]


def _release_by_script(key: bytes, token: bytes) -> list[bytes]:
    return [request(b"EVALSHA", RELEASE_DIGEST, b"1", key, token)]


def _before_get(step: Step) -> Step:
    return lambda key, token: [*step(key, token), request(b"GET", b"none")]


HAND_OVER = HotPath("a wait and its hand-over", 150, _hand_over)
REFERENCE = _pipelines("forwarded SET", 1, [_set()], b"data")
ALL = [
    REFERENCE,
    _pipelines("forwarded SET", 16, [_set()], b"data"),
    *(_pipelines("SET NX and a release script", depth, [_set(b"NX"), _release_by_script]) for depth in (1, 16)),
    *(_pipelines("acquire and release", depth, [_acquire(), _release]) for depth in (1, 16)),
    HAND_OVER,
    _pipelines("pairs with a subscriber", 16, [_acquire(), _release], is_heard=True),
    _pipelines("shared acquire and release", 1, [_acquire(b"SHARED"), _release], b"shared"),
    # The first lock in a slot makes Redis run `INFO` and `CLUSTER INFO` (lua/lib/epoch.lua). In the next two paths, most locks are that.
    replace(_pipelines("pairs on a cluster", 16, [_acquire(), _release]), setup=Setup.CLUSTER),
    replace(_pipelines("pairs with WAIT on a cluster", 1, [_acquire(b"WAIT", LEASE_MS), _release], b"deploy"), setup=Setup.CLUSTER),
    replace(_pipelines("pairs in a used slot of a cluster", 16, [_acquire(), _release], b"lock:{used}"), setup=Setup.CLUSTER),
    *map(_on_two_nodes, [
        *(_pipelines("SET NX and a release script", depth, [_set(b"NX"), _release_by_script], b"order") for depth in (1, 16)),
        _pipelines("a long SET NX and a release script", 1, [_set(b"NX", lease_ms=LEASE_MS), _release_by_script], b"order"),
        _pipelines("a short acquire and release", 1, [_acquire(lease_ms=SHORT_LEASE_MS), _release], b"deploy"),
        *(_pipelines("acquire with WAIT and release", depth, [_acquire(b"WAIT", LEASE_MS), _release], b"deploy") for depth in (1, 16)),
        _pipelines("lock calls before a GET", 1, [_before_get(_acquire(b"WAIT", LEASE_MS)), _before_get(_release)], b"deploy"),
        _data("cache keys", _cache_entry),
        _data("counter script", _counter_script),
        _data("counter pipeline", _counter_pipeline),
        HAND_OVER,
    ]),
]
