"""The servers of a test, and what they say about a lock."""

import redis.asyncio


def add_port_arguments(parser):
    parser.add_argument("direct", type=int, help="the port of a Redis that is used without Lockgate")
    parser.add_argument("upstream", type=int, help="the port of the nodes' Redis")
    parser.add_argument("nodes", type=int, nargs=2, help="the ports of two nodes that run with --fair '*'")


def _connect(port):
    return redis.asyncio.Redis(host="127.0.0.1", port=port, protocol=3, socket_timeout=None, socket_connect_timeout=None)


class Node:
    def __init__(self, port):
        self.port = port
        self.client = _connect(port)

    async def info(self, key):
        return await self.client.execute_command("LOCK.INFO", key)

    async def queue(self, key):
        """The owners that wait for `key`, in grant order. An entry without an owner stands for a node that did not reply in time."""
        return [waiter[b"owner"] for waiter in await self.client.execute_command("LOCK.QUEUE", key) if waiter.get(b"owner")]

    async def deadlocks(self):
        return (await self.client.execute_command("LOCK.STATS"))[b"deadlocks"]

    async def locks(self, pattern):
        """All of LOCK.LIST, by key."""
        locks, cursor = {}, 0
        while True:
            cursor, page = await self.client.execute_command("LOCK.LIST", cursor, "MATCH", pattern, "COUNT", 1000)
            locks.update((lock[b"key"].decode(), lock) for lock in page)
            if int(cursor) == 0:
                return locks


class Route:
    """A way to a Redis: through two nodes, or directly. Clients alternate between the two `ports`."""

    def __init__(self, redis_port, node_ports=()):
        self.redis = _connect(redis_port)
        self.nodes = [Node(port) for port in node_ports]
        self.ports = list(node_ports) or [redis_port, redis_port]

    async def stored_tokens(self, key):
        """The value of a string, the fields of a hash, or the members of a sorted set."""
        match await self.redis.type(key):
            case b"hash":
                return await self.redis.hkeys(key)
            case b"zset":
                return await self.redis.zrange(key, 0, -1)
            case _:
                return [await self.redis.get(key) or b""]

    async def blocked_clients(self):
        return (await self.redis.info("clients"))["blocked_clients"]


class Deployment:
    def __init__(self, ports):
        self.direct = Route(ports.direct)
        self.fair = Route(ports.upstream, ports.nodes)
        self.direct_port = ports.direct
        self.upstream = self.fair.redis
        self.nodes = self.fair.nodes
