"""What a suite finds where it expects Redis."""

import enum
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from projects import SentinelAddress
from servers.haproxy import HAProxy
from servers.nodes import Node
from servers.ports import HOST
from servers.redis_servers import Sentinel, Server

NODE_NAMES = ("node-a", "node-b")

# All else is at its default, but for the wait at a cold start: a suite gives its server as little as two seconds to start.
NODE_CONFIG = """
workers = 2
nodes.id = "{name}"
nodes.master_name = "{master_name}"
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


def start_node(cleanup: ExitStack, binary: Path, redis: Server, name: str, master_name: str) -> Node:
    config = NODE_CONFIG.format(name=name, master_name=master_name)
    return Node(cleanup, binary, f"redis://{HOST}:{redis.port}", config, ["--fair", "*"], has_admin=True)


def start_balancer(cleanup: ExitStack, addresses: Sequence[Address], backend_ports: dict[str, int]) -> HAProxy:
    binds = [f"{HOST}:{address.port}" for address in addresses if address.port]
    binds += [f"unix@{address.socket}" for address in addresses if address.socket]
    return HAProxy(cleanup, backend_ports, binds, counts_connections=True)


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
        self.nodes: dict[str, Node] = {}
        self.balancer: HAProxy | None = None
        port, socket = address if side is Side.REDIS else (None, None)
        redis = Server(cleanup, "--enable-debug-command", "yes", *redis_arguments, port=port, socket=socket)
        if side is Side.LOCKGATE:
            master_name = sentinel.master_name if sentinel else "mymaster"
            self.nodes = {name: start_node(cleanup, binary, redis, name, master_name) for name in NODE_NAMES}
            # The nodes answer Sentinel clients themselves.
            addresses = [address, Address(sentinel.port)] if sentinel else [address]
            self.balancer = start_balancer(cleanup, addresses, {name: node.port for name, node in self.nodes.items()})
            return
        if side is Side.BALANCER:
            self.balancer = start_balancer(cleanup, [address], {"redis": redis.port})
        if sentinel:
            Sentinel(cleanup, address.port, {}, master_name=sentinel.master_name, port=sentinel.port)
