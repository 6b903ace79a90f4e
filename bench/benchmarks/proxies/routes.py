"""An upstream with the two ways to it: through one of two Lockgate nodes with `--fair '*'`, and through HAProxy."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from harness.command import Options
from harness.load import driver_path
from harness.nodes import CONFIG, FAIR, warm_up
from servers.haproxy import HAProxy
from servers.nodes import Node
from servers.ports import HOST, free_port
from servers.processes import Process, Program
from servers.topologies import Cluster, OneServer, Topology

LOCKGATE, HAPROXY = "Lockgate", "HAProxy"
ROUTES = (LOCKGATE, HAPROXY)
DISTANCE_MS = 2
USER, PASSWORD = "app", "0123456789abcdef"


@dataclass(frozen=True)
class Place:
    name: str
    is_cluster: bool = False
    is_distant: bool = False
    has_passwords: bool = False


class _PortForEachMaster(HAProxy):
    """HAProxy cannot route by key, so in a cluster its clients have to know the slots."""

    def __init__(self, cleanup: ExitStack, master_ports: Sequence[int]) -> None:
        self.ports = [free_port() for _ in master_ports]
        rules = [f"use-server m{number} if {{ dst_port {port} }}" for number, port in enumerate(self.ports)]
        backends = {f"m{number}": port for number, port in enumerate(master_ports)}
        super().__init__(cleanup, backends, [f"{HOST}:{port}" for port in self.ports], rules=rules if len(rules) > 1 else [])


class Routes:
    def __init__(self, cleanup: ExitStack, options: Options, place: Place) -> None:
        self.upstream: Topology = (Cluster if place.is_cluster else OneServer)(cleanup, "--tcp-backlog", 4096)
        ports = [master.port for master in self.upstream.masters]
        for master in self.upstream.masters:
            master.run("ACL", "SETUSER", USER, "on", f">{PASSWORD}", "~*", "&*", "+@all")
        if place.is_distant:
            ports = [Program(cleanup, [driver_path("traffic"), "relay", "{port}", port, DISTANCE_MS], {}).port for port in ports]
            for master, port in zip(self.upstream.masters, ports, strict=True):
                master.run("CONFIG", "SET", "cluster-announce-port", port)
        self.direct_ports = ports
        login = f"{USER}:{PASSWORD}@" if place.has_passwords else ""
        url = f"redis{'-cluster' if place.is_cluster else ''}://{login}{','.join(f'{HOST}:{port}' for port in ports)}"
        self._nodes = [Node(cleanup, options.binary, url, CONFIG, FAIR) for _ in range(2)]
        warm_up(self._nodes)
        self._haproxy = _PortForEachMaster(cleanup, ports)

    def front(self, route: str) -> list[Process]:
        return [self._nodes[0] if route == LOCKGATE else self._haproxy]

    def port_for(self, route: str, key: str = "") -> int:
        return self._nodes[0].port if route == LOCKGATE else self._haproxy.ports[self.upstream.masters.index(self.upstream.master_of(key))]

    def count_connections(self) -> int:
        """How many the servers have accepted so far, including one each for this question."""
        return sum(int(master.info("stats")["total_connections_received"]) for master in self.upstream.masters)
