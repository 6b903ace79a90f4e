"""What a suite finds where it expects Redis."""

import enum
import re
import socket
import urllib.request
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from harm.ports import HOST, free_port
from harm.processes import Process
from harm.servers import connect_for_inspection
from harm.wait import TIMEOUT_S
from projects import SentinelAddress

NODE_NAMES = ("node-a", "node-b")

# All else is at its default. harm's `Node` has other timeouts, and subscribes to events, which the suites would see.
NODE_CONFIG = """
listen = "{host}:{port}"
admin = "{host}:{admin_port}"
upstream = "redis://{host}:{upstream_port}"
workers = 2
nodes.id = "{name}"
nodes.master_name = "{master_name}"
"""

# `logasap` logs the chosen backend when a connection starts.
BALANCER_CONFIG = """
global
    nbthread 1
    maxconn 4000
    stats socket unix@statistics
    log stdout format raw daemon
listen redis
    mode tcp
    balance roundrobin
    timeout connect 30s
    timeout client 1h
    timeout server 1h
    log global
    option logasap
    log-format "connection to %s"
"""


class Side(enum.StrEnum):
    REDIS = "redis"
    # Redis behind the load balancer, to tell what the balancer causes.
    BALANCER = "balancer"
    LOCKGATE = "lockgate"


class Address(NamedTuple):
    """Where a server listens. It has no TCP port if `port` is 0."""

    port: int
    socket: str | None = None


class Redis(Process):
    def __init__(self, cleanup: ExitStack, address: Address | None, arguments: Sequence[str]) -> None:
        self._address = address
        self._arguments = arguments
        super().__init__(cleanup)

    def _choose_ports(self) -> None:
        self.port, path = self._address or Address(free_port())
        self._socket = path or str(self.folder / "s")

    def _prepare_command(self) -> list[object]:
        return ["redis-server", *self._arguments, "--bind", HOST, "--port", self.port, "--unixsocket", self._socket]

    def _is_ready(self) -> bool:
        with connect_for_inspection(unix_socket_path=self._socket) as client:
            return bool(client.ping())


class Sentinel(Redis):
    def __init__(self, cleanup: ExitStack, address: SentinelAddress, master_port: int) -> None:
        self._config = f"sentinel monitor {address.master_name} {HOST} {master_port} 1\n"
        super().__init__(cleanup, Address(address.port), ["sentinel.conf", "--sentinel"])

    def _prepare_command(self) -> list[object]:
        (self.folder / "sentinel.conf").write_text(self._config)
        return super()._prepare_command()


class Node(Process):
    def __init__(self, cleanup: ExitStack, binary: Path, name: str, upstream_port: int, master_name: str) -> None:
        self.name = name
        self._binary = binary
        self._settings = {"host": HOST, "name": name, "upstream_port": upstream_port, "master_name": master_name}
        super().__init__(cleanup)

    def has_exited(self) -> bool:
        return self._child is None or self._child.poll() is not None

    def _choose_ports(self) -> None:
        self.port = free_port()
        self._admin_port = free_port()

    def _prepare_command(self) -> list[object]:
        config = NODE_CONFIG.format(port=self.port, admin_port=self._admin_port, **self._settings)
        (self.folder / "lockgate.toml").write_text(config)
        return [self._binary, "serve", "--config", "lockgate.toml", "--fair", "*"]

    def _is_ready(self) -> bool:
        # Any other status than 200 raises an OSError.
        with urllib.request.urlopen(f"http://{HOST}:{self._admin_port}/readyz", timeout=TIMEOUT_S):
            return True


class Balancer(Process):
    """HAProxy, which gives each new connection to the next backend."""

    def __init__(self, cleanup: ExitStack, addresses: Sequence[Address], backend_ports: dict[str, int]) -> None:
        self._lines = [f"bind {HOST}:{address.port}" for address in addresses if address.port]
        self._lines += [f"bind unix@{address.socket}" for address in addresses if address.socket]
        self._lines += [f"server {name} {HOST}:{port}" for name, port in backend_ports.items()]
        super().__init__(cleanup)

    def count_connections(self) -> Counter[str]:
        return Counter(re.findall(r"^connection to (\S+)$", self.log(), re.MULTILINE))

    def _choose_ports(self) -> None:
        """The suite has chosen them."""

    def _prepare_command(self) -> list[object]:
        (self.folder / "haproxy.cfg").write_text(BALANCER_CONFIG + "".join(f"    {line}\n" for line in self._lines))
        return ["haproxy", "-db", "-f", "haproxy.cfg"]

    def _is_ready(self) -> bool:
        # A connection to the suite's address would reach a backend.
        with socket.socket(socket.AF_UNIX) as statistics:
            statistics.connect(str(self.folder / "statistics"))
            statistics.sendall(b"show info\n")
            return bool(statistics.recv(1))


class Deployment:
    """A new Redis, and what `side` puts between it and `address`."""

    def __init__(
        self,
        cleanup: ExitStack,
        side: Side,
        binary: Path,
        address: Address,
        sentinel: SentinelAddress | None,
        redis_arguments: Sequence[str],
    ) -> None:
        self.nodes: list[Node] = []
        self.balancer: Balancer | None = None
        arguments = ["--save", "", "--enable-debug-command", "yes", *redis_arguments]
        redis = Redis(cleanup, address if side is Side.REDIS else None, arguments)
        if side is Side.LOCKGATE:
            master_name = sentinel.master_name if sentinel else "mymaster"
            self.nodes = [Node(cleanup, binary, name, redis.port, master_name) for name in NODE_NAMES]
            # The nodes answer Sentinel clients themselves.
            addresses = [address, Address(sentinel.port)] if sentinel else [address]
            self.balancer = Balancer(cleanup, addresses, {node.name: node.port for node in self.nodes})
            return
        if side is Side.BALANCER:
            self.balancer = Balancer(cleanup, [address], {"redis": redis.port})
        if sentinel:
            Sentinel(cleanup, sentinel, address.port)
