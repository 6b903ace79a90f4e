"""Lets one dimension of a deployment grow at a time."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from comparison.driver import Load
from lock_figures import wire
from side_by_side import machine, servers
from side_by_side.tell import tell

from . import deployment
from .capacity import UNCONTENDED
from .deployment import Cost

LOCKS, CLIENTS, NODES, MASTERS = (10_000, 100_000, 1_000_000), (100, 1000, 10_000), (1, 2, 8), (1, 3, 10)
CONTENDED = "nodes, one contended key"
CONNECTIONS_TO_FILL = 10
# A node that uses less than this share of a core has finished the checks of its new leases.
IDLE_SHARE = 0.05


@dataclass(frozen=True)
class Point:
    count: int
    cost: Cost
    # The resident memory of all nodes.
    node_bytes: int


def _await_idle(node: servers.Target) -> None:
    time.sleep(1)
    for _ in range(60):
        before = machine.cpu_seconds(node.pid)
        time.sleep(1)
        if machine.cpu_seconds(node.pid) - before < IDLE_SHARE:
            return
    raise OSError("the node stays busy without requests")


def _held_locks(binary: Path) -> Iterator[Point]:
    with deployment.start(binary) as started:
        node = started.nodes[0]
        for held, count in zip((0, *LOCKS), LOCKS, strict=False):
            streams = [
                b"".join(servers.request(b"LOCK.ACQUIRE", b"held:%011d" % at, wire.OWNER, b"TTL", b"600000") for at in range(held + first, count, CONNECTIONS_TO_FILL))
                for first in range(CONNECTIONS_TO_FILL)
            ]
            wire.pour(node, streams, (count - held) // CONNECTIONS_TO_FILL, b":")
            _await_idle(node)
            yield Point(count, started.cost(UNCONTENDED), machine.resident_bytes(node.pid))


def _point(binary: Path, count: int, load: Load, nodes: int = 1, cluster_masters: int = 0) -> Point:
    with deployment.start(binary, nodes, cluster_masters) as started:
        return Point(count, started.cost(load), sum(machine.peak_resident_bytes(node.pid) for node in started.nodes))


def measure(binary: Path, only: str | None) -> dict[str, list[Point]]:
    dimensions: dict[str, Callable[[], Iterator[Point]]] = {
        "held locks": lambda: _held_locks(binary),
        "waiters for one key": lambda: (_point(binary, count, Load(count, 1)) for count in CLIENTS),
        "busy connections": lambda: (_point(binary, count, Load(count, 1_000_000)) for count in CLIENTS),
        "nodes": lambda: (_point(binary, count, UNCONTENDED, nodes=count) for count in NODES),
        CONTENDED: lambda: (_point(binary, count, Load(64, 1), nodes=count) for count in NODES),
        "masters": lambda: (_point(binary, count, UNCONTENDED, cluster_masters=count) for count in MASTERS),
    }
    found = {}
    for name, points in dimensions.items():
        if only in (None, name):
            found[name] = list(points())
            tell(name)
    return found
