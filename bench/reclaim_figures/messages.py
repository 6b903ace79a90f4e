"""How many messages the nodes send one another in one recovery."""

import time
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from lock_figures.memory import LONG_LEASE
from side_by_side import servers

from . import held_locks
from .recovery import SETTLE_S, await_grant

HELD_PER_NODE = 20
IDLE_S = 3.0
# Messages that follow the last node's first grant by this much still count.
AFTERMATH_S = 1.0


@dataclass(frozen=True)
class Messages:
    """The `PUBLISH` commands of each live node. One that goes to all nodes counts once."""

    per_node: float
    # What it sends in the same time while nothing fails.
    heartbeats_per_node: float
    duration_s: float

    @property
    def added_per_node(self) -> float:
        return max(0.0, self.per_node - self.heartbeats_per_node)


def measure(binary: Path, node_count: int, has_dead_node: bool) -> Messages:
    with servers.Field(binary) as field:
        assert field.redis
        nodes = [held_locks.start_node(field, f"redis://127.0.0.1:{field.redis.port}", reclaims=True) for _ in range(node_count)]
        try:
            _take_locks(nodes)
            time.sleep(SETTLE_S)
            heartbeats_per_s = _messages_per_s(field.redis) / node_count
            live = nodes[:-1] if has_dead_node else nodes
            if has_dead_node:
                nodes[-1].process.kill()
            redis = field.restart_redis(field.redis)
            restarted_at = time.monotonic()
            for node in live:
                await_grant(node)
            time.sleep(AFTERMATH_S)
            duration_s = time.monotonic() - restarted_at
            return Messages(_messages(redis) / len(live), heartbeats_per_s * duration_s, duration_s)
        finally:
            # Orderly stops would pass the locks from each node to the next.
            for node in nodes:
                node.process.kill()


def _take_locks(nodes: list[servers.Target]) -> None:
    for node in nodes:
        await_grant(node)
        keys = (b"held:%d:%d" % (node.port, number) for number in range(HELD_PER_NODE))
        wire.pour(node, [b"".join(servers.request(b"LOCK.ACQUIRE", key, wire.OWNER, b"TTL", LONG_LEASE) for key in keys)], HELD_PER_NODE, b":")
    servers.wait_until("the nodes know one another", lambda: all(_known_nodes(node) == len(nodes) for node in nodes))


def _known_nodes(node: servers.Target) -> int:
    client = wire.Client(node)
    with client.socket:
        return int(client.call(b"LOCK.NODES")[1:])


def _messages_per_s(redis: servers.Target) -> float:
    before = _messages(redis)
    time.sleep(IDLE_S)
    return (_messages(redis) - before) / IDLE_S


def _messages(redis: servers.Target) -> int:
    return wire.commands(redis).get("publish", (0, 0.0))[0]
