"""What nodes without clients cost their upstream."""

import re
import time
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from reclaim_figures.recovery import await_grant
from side_by_side import machine, servers
from side_by_side.tell import tell

NODES = (2, 12, 24, 48, 100)
SETTLE_S, SAMPLE_S = 5.0, 10.0


@dataclass(frozen=True)
class IdleCost:
    nodes: int
    output_bytes_per_s: float
    redis_cores: float
    cores_per_node: float


def _output_bytes(redis: servers.Target) -> int:
    client = wire.Client(redis)
    with client.socket:
        found = re.search(rb"total_net_output_bytes:(\d+)", client.text(b"INFO", b"stats"))
    assert found
    return int(found[1])


def _sample(redis: servers.Target, nodes: list[servers.Target]) -> IdleCost:
    def totals() -> tuple[float, ...]:
        return _output_bytes(redis), machine.cpu_seconds(redis.pid), sum(machine.cpu_seconds(node.pid) for node in nodes) / len(nodes)

    before, started = totals(), time.monotonic()
    time.sleep(SAMPLE_S)
    after, elapsed_s = totals(), time.monotonic() - started
    return IdleCost(len(nodes), *((last - first) / elapsed_s for first, last in zip(before, after, strict=True)))


def measure(binary: Path) -> list[IdleCost]:
    """Each node has served a lock, as in a deployment."""
    costs: list[IdleCost] = []
    nodes: list[servers.Target] = []
    with servers.Field(binary) as field:
        assert field.redis
        try:
            for count in NODES:
                while len(nodes) < count:
                    nodes.append(field.start_lockgate(f"redis://127.0.0.1:{field.redis.port}"))
                    await_grant(nodes[-1])
                time.sleep(SETTLE_S)
                costs.append(_sample(field.redis, nodes))
                tell(f"{count} idle nodes")
        finally:
            # Orderly stops would pass the locks from each node to the next.
            for node in nodes:
                node.process.kill()
    return costs
