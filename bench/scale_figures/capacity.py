"""The costs from which a deployment is sized."""

from dataclasses import dataclass
from pathlib import Path
from statistics import median

from comparison.driver import Load
from lock_figures import rates
from side_by_side import machine
from side_by_side.tell import tell

from . import deployment
from .deployment import SAMPLES, Cost

UNCONTENDED = Load(64, 10_000)
PIPELINED_CALLS = 48_000


@dataclass(frozen=True)
class Capacity:
    full_load: Cost
    half_load: Cost
    pipelined: Cost


def _pipelined(started: deployment.Deployment) -> Cost:
    def cpu_us() -> tuple[float, float]:
        return machine.cpu_seconds(started.nodes[0].pid) * 1e6, sum(machine.cpu_seconds(master.pid) for master in started.masters) * 1e6

    samples = []
    for _ in range(SAMPLES):
        before = cpu_us()
        rate = rates.requests_per_second(started.nodes[0], rates.COMMANDS[rates.NO_WAIT], 16, PIPELINED_CALLS, 10**9)
        samples.append((rate, *((after - earlier) / PIPELINED_CALLS for after, earlier in zip(cpu_us(), before, strict=True))))
    return Cost(*(median(column) for column in zip(*samples, strict=True)))


def _measure(binary: Path, cluster_masters: int) -> Capacity:
    with deployment.start(binary, cluster_masters=cluster_masters) as started:
        full_load = started.cost(UNCONTENDED)
        half_of_pairs = round(full_load.per_s / 2 / 2)
        return Capacity(full_load, started.cost(Load(UNCONTENDED.clients, UNCONTENDED.keys, rate=half_of_pairs)), _pipelined(started))


def measure(binary: Path) -> tuple[Capacity, Capacity]:
    """On one server, and on a cluster of three."""
    found = _measure(binary, 0), _measure(binary, 3)
    tell("capacity")
    return found
