"""The four kinds of upstream."""

from contextlib import ExitStack

from harm.ports import HOST
from harm.servers import Server
from harm.topologies import Cluster, OneServer, Topology, WithSentinel


class Quorum(Topology):
    """Three independent servers."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.masters = [Server(cleanup) for _ in range(3)]

    def url(self) -> str:
        return "redis-quorum://" + ",".join(f"{HOST}:{server.port}" for server in self.masters)


UPSTREAMS = {"server": OneServer, "sentinel": WithSentinel, "cluster": Cluster, "quorum": Quorum}


def servers_with(topology: Topology, key: str) -> list[Server]:
    return topology.masters if isinstance(topology, Quorum) else [topology.master_of(key)]
