"""What waiting with `ASYNC` and `LOCK.POLL` costs beside waiting with blocking calls: a node's memory, and the time of a hand-over."""

import random
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from data_figures import nodes
from side_by_side import machine, servers
from side_by_side.targets import Verdict
from side_by_side.tell import tell

from . import crowd, hand_over
from .wire import Client

# The figures `bytes` and `hand_over_us`, by way of waiting.
Found = dict[str, dict[str, float]]

BLOCKING = "blocking, a connection for each call"
ASYNC = "`ASYNC` on one connection"
ASYNC_APART = "`ASYNC` on one connection, a key for each call"
HOUR_MS = b"3600000"
# How many calls are sent at a time, which bounds the buffers that would otherwise count as their memory.
BATCH = 100
SLICES = 10
ASYNC_BYTES_MAX = 1024
CONNECTION_BYTES_MAX = 4096
HAND_OVER_RATIO_MAX = 1.5
HEAD = ("", "the node's memory per waiting call, bytes", "median hand-over, µs")


def measure(binary: Path, calls: int, hand_overs: int) -> Found:
    return {"bytes": _bytes_per_call(binary, calls), "hand_over_us": _hand_overs_us(binary, hand_overs)}


def _acquire(key: bytes, *options: bytes) -> bytes:
    return servers.request(b"LOCK.ACQUIRE", key, nodes.new_token(), b"TTL", HOUR_MS, *options)


def _send_in_batches(client: Client, requests: list[bytes], expected: bytes) -> None:
    for start in range(0, len(requests), BATCH):
        batch = requests[start : start + BATCH]
        client.socket.sendall(b"".join(batch))
        for _ in batch:
            nodes.expect(client.line(), expected)


def _bytes_per_call(binary: Path, calls: int) -> dict[str, float]:
    """Each way of waiting has a node and a Redis of its own."""
    keys = {BLOCKING: [b"deploy:1"] * calls, ASYNC: [b"deploy:1"] * calls, ASYNC_APART: [b"deploy:%d" % number for number in range(calls)]}
    with ExitStack() as stack:
        targets = {}
        for way in keys:
            field = stack.enter_context(servers.Field(binary))
            targets[way] = nodes.start(field, field.start(servers.DIRECT), nodes.FAIR, count=1)[0].target

        def connect(way: str) -> Client:
            return stack.enter_context(closing(Client(targets[way])))

        def resident_bytes() -> dict[str, int]:
            time.sleep(machine.AT_REST_S)
            return {way: machine.resident_bytes(target.pid) for way, target in targets.items()}

        for way, held in keys.items():
            _send_in_batches(connect(way), [_acquire(key) for key in set(held)], b":1")
        before = resident_bytes()
        for way in (ASYNC, ASYNC_APART):
            _send_in_batches(connect(way), [_acquire(key, b"WAIT", HOUR_MS, b"ASYNC") for key in keys[way]], b":0")
            tell(f"async  {calls:,} calls wait: {way}")
        for key in keys[BLOCKING]:
            connect(BLOCKING).socket.sendall(_acquire(key, b"WAIT", HOUR_MS))
        observer = connect(BLOCKING)
        servers.wait_until("all calls wait", lambda: crowd.count_waiters(observer, keys[BLOCKING][0]) == calls)
        tell(f"async  {calls:,} calls wait: {BLOCKING}")
        after = resident_bytes()
        # This spares the nodes the work of taking each call out of its queue.
        for target in targets.values():
            target.process.kill()
    return {way: (after[way] - before[way]) / calls for way in keys}


def _hand_overs_us(binary: Path, count: int) -> dict[str, float]:
    with servers.Field(binary) as field:
        node = nodes.start(field, field.start(servers.DIRECT), nodes.FAIR)[0].target
        ways: dict[str, Callable[[int], list[float]]] = {
            BLOCKING: lambda some: hand_over.between_connections(node, node, some),
            ASYNC: lambda some: _between_tasks(node, some),
        }
        times_s: dict[str, list[float]] = {way: [] for way in ways}
        # The ways alternate, so that both see the same machine.
        for _ in range(SLICES):
            for way in random.sample(list(ways), len(ways)):
                times_s[way] += ways[way](count // SLICES)
        return {way: 1e6 * median(some) for way, some in times_s.items()}


def _between_tasks(node: servers.Target, count: int) -> list[float]:
    """The release ends a waiting poll, and the client polls again only when it has read that reply."""
    poll = (b"LOCK.POLL", b"WAIT", b"30000")
    holder, waiter = b"ann", b"bob"
    times_s = []
    with closing(Client(node)) as client, closing(Client(node)) as observer:
        nodes.expect(client.call(b"LOCK.ACQUIRE", hand_over.KEY, holder), b":1")
        for _ in range(count):
            nodes.expect(client.call(b"LOCK.ACQUIRE", hand_over.KEY, waiter, b"WAIT", b"60000", b"ASYNC"), b":0")
            client.ask(*poll)
            hand_over.await_line(observer, waiter)
            released_at = time.perf_counter()
            client.ask(b"LOCK.RELEASE", hand_over.KEY, holder)
            nodes.expect(client.line(), b"*0")
            client.ask(*poll)
            nodes.expect(client.line(), b":1")
            outcome = client.words()
            times_s.append(time.perf_counter() - released_at)
            if b"granted" not in outcome:
                raise OSError(f"an unexpected outcome: {outcome!r}")
            holder, waiter = waiter, holder
        nodes.expect(client.call(b"LOCK.RELEASE", hand_over.KEY, holder), b":1")
    return times_s


def judge(found: Found) -> list[Verdict]:
    limits = {ASYNC: ASYNC_BYTES_MAX, ASYNC_APART: ASYNC_BYTES_MAX, BLOCKING: CONNECTION_BYTES_MAX}
    sizes = found["bytes"]
    ratio = found["hand_over_us"][ASYNC] / found["hand_over_us"][BLOCKING]
    return [
        *(Verdict(f"memory per waiting call: {way}", f"≤ {most:,} B", f"{sizes[way]:,.0f} B", sizes[way] <= most) for way, most in limits.items()),
        Verdict.at_most("hand-over with `ASYNC` on one connection ÷ between blocking calls", HAND_OVER_RATIO_MAX, ratio),
    ]


def rows(found: Found) -> list[tuple[str, ...]]:
    times_us = found["hand_over_us"]
    return [(way, f"{size:,.0f}", f"{times_us[way]:,.0f}" if way in times_us else "") for way, size in found["bytes"].items()]
