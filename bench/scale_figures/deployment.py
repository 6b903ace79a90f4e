"""Nodes in front of one server or a cluster, and what a load costs them."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from comparison import driver
from data_figures.nodes import FAIR, warm_up
from side_by_side import servers
from topology_figures import clusters

SAMPLES, SAMPLE_S = 3, 0.7


@dataclass(frozen=True)
class Cost:
    """Of one operation, which is an acquire or a release."""

    per_s: float
    nodes_us: float
    masters_us: float
    pair_p95_us: float = 0.0


@dataclass(frozen=True)
class Deployment:
    nodes: list[servers.Target]
    masters: list[servers.Target]

    def cost(self, load: driver.Load) -> Cost:
        endpoint = driver.Endpoint("lockgate", [node.port for node in self.nodes], [target.pid for target in self.nodes + self.masters])
        samples, nodes = [driver.run_load(endpoint, load, SAMPLE_S) for _ in range(SAMPLES)], len(self.nodes)
        return Cost(
            2 * median(sample.pairs_per_s for sample in samples),
            median(sum(sample.cpu_us[:nodes]) for sample in samples) / 2,
            median(sum(sample.cpu_us[nodes:]) for sample in samples) / 2,
            median(sample.pair_us[1] for sample in samples),
        )


@contextmanager
def start(binary: Path, nodes: int = 1, cluster_masters: int = 0) -> Iterator[Deployment]:
    with servers.Field(binary) as field:
        assert field.redis
        masters = clusters.start_cluster(field, cluster_masters) if cluster_masters else [field.redis]
        clusters.wait_until_up(masters if cluster_masters else [])
        url = f"redis{'-cluster' if cluster_masters else ''}://127.0.0.1:{masters[0].port}"
        deployment = Deployment([field.start_lockgate(url, options=FAIR.options) for _ in range(nodes)], masters)
        warm_up(field, deployment.nodes, FAIR)
        yield deployment
