"""What it costs to hold locks while nothing fails."""

import time
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from side_by_side import machine

from . import held_locks

IDLE_S = 5.0
UNCONTENDED_PAIRS = 2000


@dataclass(frozen=True)
class Holding:
    # The growth of the node's resident memory.
    bytes_per_lock: float
    # The upstream's key reads, those inside scripts included, until the locks have been held for some seconds.
    reads_per_lock: float
    # The traffic of both nodes after that.
    idle_commands_per_s: float
    idle_bytes_per_s: float
    # The upstream's socket reads while one client acquires and releases free locks, one call at a time.
    round_trips_per_call: float


def measure(binary: Path, reclaims: bool, count: int) -> Holding:
    with held_locks.start(binary, reclaims) as nodes:
        side = wire.Client(nodes.redis)
        resident, traffic = machine.resident_bytes_at_rest(nodes.holder.pid), _traffic(side)
        nodes.acquire(range(count))
        growth = machine.resident_bytes_at_rest(nodes.holder.pid) - resident
        held = _traffic(side)
        time.sleep(IDLE_S)
        idle = _traffic(side)
        round_trips = _round_trips_per_call(wire.Client(nodes.holder), side)
        return Holding(growth / count, (held[2] - traffic[2]) / count, (idle[0] - held[0]) / IDLE_S, (idle[1] - held[1]) / IDLE_S, round_trips)


def _round_trips_per_call(client: wire.Client, side: wire.Client) -> float:
    reads_before = int(_stats(side)["total_reads_processed"])
    for number in range(UNCONTENDED_PAIRS):
        for command in (b"LOCK.ACQUIRE", b"LOCK.RELEASE"):
            if not (reply := client.call(command, b"free:%d" % number, wire.OWNER)).startswith(b":"):
                raise OSError(f"an uncontended call got {reply!r}")
    return (int(_stats(side)["total_reads_processed"]) - reads_before) / (2 * UNCONTENDED_PAIRS)


def _stats(side: wire.Client) -> dict[str, str]:
    return dict(line.split(":", 1) for line in side.text(b"INFO", b"stats").decode().splitlines() if ":" in line)


def _traffic(side: wire.Client) -> tuple[int, int, int]:
    """The commands that the server has run, the bytes that it has received, and the keys that it has read."""
    stats = _stats(side)
    return int(stats["total_commands_processed"]), int(stats["total_net_input_bytes"]), int(stats["keyspace_hits"]) + int(stats["keyspace_misses"])
