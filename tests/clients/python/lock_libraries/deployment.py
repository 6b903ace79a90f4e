"""The servers of a test, and what they say about a lock."""

import asyncio
import time

import redis.asyncio

PROBE_INTERVAL_S = 0.025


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


class Deployment:
    def __init__(self, ports):
        self.direct_port = ports.direct
        self.upstream = _connect(ports.upstream)
        self.nodes = [Node(port) for port in ports.nodes]
        self._stalls = []

    async def stored_tokens(self, key):
        """The value of a string, the fields of a hash, or the members of a sorted set."""
        match await self.upstream.type(key):
            case b"hash":
                return await self.upstream.hkeys(key)
            case b"zset":
                return await self.upstream.zrange(key, 0, -1)
            case _:
                return [await self.upstream.get(key) or b""]

    async def blocked_clients(self):
        return (await self.upstream.info("clients"))["blocked_clients"]

    async def measure_stalls(self):
        """Runs until it is cancelled, and records how much later than planned each read through the nodes has ended."""
        while True:
            started = time.monotonic()
            await asyncio.sleep(PROBE_INTERVAL_S)
            for node in self.nodes:
                await node.client.exists("probe")
            self._stalls.append((time.monotonic(), time.monotonic() - started - PROBE_INTERVAL_S))

    async def longest_stall_s(self, since):
        """The longest stall of this process, a node or the upstream, including one that is not over yet."""
        now = time.monotonic()
        while not self._stalls or self._stalls[-1][0] < now:
            await asyncio.sleep(PROBE_INTERVAL_S)
        return max(stall_s for ended, stall_s in self._stalls if ended >= since)
