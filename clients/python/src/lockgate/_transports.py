"""One RESP2 connection with the address, database, credentials and TLS of the user's client. It never reconnects or resends by itself."""

import asyncio
import contextlib
import os
import weakref
from abc import ABC, abstractmethod
from typing import Any

import redis
import redis.asyncio

from ._background import run_blocking
from ._request import Argument

# A poll is always under way, so a node that is silent for this long is frozen or cut off.
SILENCE_LIMIT_S = 4
_IGNORED_SETTINGS = ("retry", "maint", "orig_", "oss_cluster_maint", "parser_class", "health_check_interval")

_connected: "weakref.WeakSet[Transport]" = weakref.WeakSet()


class Transport(ABC):
    """Successive values of `turn` go to different nodes, if the client knows several."""

    def __init__(self, client: Any, turn: int) -> None:
        self._client = client
        self._turn = turn
        self._connection: Any = None
        self.socket: Any = None

    @abstractmethod
    async def connect(self) -> None: ...

    @abstractmethod
    def send(self, command: tuple[Argument, ...]) -> None: ...

    @abstractmethod
    async def receive(self) -> Any:
        """Raises `redis.ResponseError` for an error reply."""

    @abstractmethod
    async def close(self) -> None: ...

    def _pick_node(self) -> Any:
        nodes = self._client.get_primaries()
        return nodes[self._turn % len(nodes)]


def _create_connection(pool: Any) -> Any:
    settings = {name: value for name, value in pool.connection_kwargs.items() if not name.startswith(_IGNORED_SETTINGS)}
    settings.update(protocol=2, decode_responses=False, socket_timeout=SILENCE_LIMIT_S, socket_connect_timeout=SILENCE_LIMIT_S)
    return pool.connection_class(**settings)


class BlockingTransport(Transport):
    """For `redis.Redis`. It reads only once a reply has begun to arrive, so it hardly blocks the background loop."""

    async def connect(self) -> None:
        self._connection = await run_blocking(self._connect)
        self.socket = self._connection._sock
        _connected.add(self)

    def _connect(self) -> Any:
        is_cluster = isinstance(self._client, redis.RedisCluster)
        client = self._client.get_redis_connection(self._pick_node()) if is_cluster else self._client
        connection = _create_connection(client.connection_pool)
        connection.connect()
        return connection

    def send(self, command: tuple[Argument, ...]) -> None:
        self.socket.sendall(b"".join(self._connection.pack_command(*command)))

    async def receive(self) -> Any:
        loop = asyncio.get_running_loop()
        descriptor = self.socket.fileno()
        while not self._connection.can_read(0):
            is_readable = asyncio.Event()
            loop.add_reader(descriptor, is_readable.set)
            try:
                await is_readable.wait()
            finally:
                loop.remove_reader(descriptor)
        return self._connection.read_response()

    async def close(self) -> None:
        if self._connection:
            self._connection.disconnect()


class AsyncTransport(Transport):
    """For `redis.asyncio.Redis`."""

    async def connect(self) -> None:
        is_cluster = isinstance(self._client, redis.asyncio.RedisCluster)
        if is_cluster and not self._client.get_primaries():
            # The client would learn its nodes only at its first command.
            await self._client.initialize()
        self._connection = _create_connection(self._pick_node() if is_cluster else self._client.connection_pool)
        await self._connection.connect()
        self._connection.socket_timeout = None
        self.socket = self._connection._writer.get_extra_info("socket")
        _connected.add(self)

    def send(self, command: tuple[Argument, ...]) -> None:
        self._connection._writer.write(b"".join(self._connection.pack_command(*command)))

    async def receive(self) -> Any:
        return await self._connection.read_response()

    async def close(self) -> None:
        if self._connection:
            await self._connection.disconnect(nowait=True)


def _drop_inherited_sockets() -> None:
    """A child that kept its parent's connection open would have the node renew the parent's locks after its death."""
    with open(os.devnull, "rb") as null:
        for transport in _connected:
            # The descriptor stays in use, because the inherited socket object still owns it.
            with contextlib.suppress(OSError):
                os.dup2(null.fileno(), transport.socket.fileno(), inheritable=False)
    _connected.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_drop_inherited_sockets)
