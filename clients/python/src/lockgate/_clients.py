"""Opens a RESP2 connection with the address, database, credentials and TLS of the user's client. redis-py does the handshake."""

import contextlib
import os
import weakref
from typing import Any

import redis
import redis.asyncio

from ._connection import SILENCE_LIMIT_S
from ._database import Database

_SENTINEL_TIMEOUT_S = 1
_IGNORED_SETTINGS = ("retry", "maint", "orig_", "oss_cluster_maint", "parser_class", "health_check_interval", "cache")

# The transports that are connected. Each has a `socket`.
connected: weakref.WeakSet[Any] = weakref.WeakSet()
# Rises before and after each fork.
fork_count = 0


def _create_connection(pool: Any, timeout_s: float) -> Any:
    settings = {name: value for name, value in pool.connection_kwargs.items() if not name.startswith(_IGNORED_SETTINGS)}
    settings.update(protocol=2, decode_responses=False, socket_timeout=timeout_s)
    if "path" not in settings:
        settings.update(socket_connect_timeout=timeout_s)
    return pool.connection_class(**settings)


def _pick(nodes: list[Any], turn: int) -> Any:
    if not nodes:
        raise redis.ConnectionError("the client knows no node")
    return nodes[turn % len(nodes)]


def _create_sentinel_connection(pool: Any, turn: int) -> Any:
    """The client's own search would wait for ever for a node that is frozen, unless the user has set a timeout."""
    if not hasattr(pool, "sentinel_manager"):
        return None
    return _create_connection(_pick(pool.sentinel_manager.sentinels, turn).connection_pool, _SENTINEL_TIMEOUT_S)


def _to_address(reply: Any, pool: Any) -> tuple[str, int]:
    if not reply:
        raise redis.ConnectionError(f"no master is named {pool.service_name!r}")
    return getattr(pool.sentinel_manager, "_force_master_ip", None) or reply[0].decode(), int(reply[1])


def connect(client: Any, turn: int) -> Any:
    is_cluster = isinstance(client, redis.RedisCluster)
    pool = (client.get_redis_connection(_pick(client.get_primaries(), turn)) if is_cluster else client).connection_pool
    connection = _create_connection(pool, SILENCE_LIMIT_S)
    if sentinel := _create_sentinel_connection(pool, turn):
        try:
            sentinel.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", pool.service_name)
            address = _to_address(sentinel.read_response(), pool)
        finally:
            sentinel.disconnect()
        connection.connect_to(address)
    else:
        connection.connect()
    try:
        Database.of(client).check_pool(client)
    except BaseException:
        connection.disconnect()
        raise
    return connection


async def connect_async(client: Any, turn: int) -> Any:
    is_cluster = isinstance(client, redis.asyncio.RedisCluster)
    if is_cluster and not client.get_primaries():
        # The client would learn its nodes only at its first command.
        await client.initialize()
    pool = _pick(client.get_primaries(), turn) if is_cluster else client.connection_pool
    connection = _create_connection(pool, SILENCE_LIMIT_S)
    try:
        if sentinel := _create_sentinel_connection(pool, turn):
            try:
                await sentinel.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", pool.service_name)
                address = _to_address(await sentinel.read_response(), pool)
            finally:
                await sentinel.disconnect(nowait=True)
            await connection.connect_to(address)
        else:
            await connection.connect()
        await Database.of(client).check_pool_async(client)
    except BaseException:
        await connection.disconnect(nowait=True)
        raise
    return connection


def register(transport: Any, earlier_fork_count: int) -> bool:
    """Returns False if a child may have inherited the socket during its handshake, and so would not close it."""
    connected.add(transport)
    return fork_count == earlier_fork_count


def _count_fork() -> None:
    global fork_count
    fork_count += 1


def _drop_inherited_sockets() -> None:
    """A child that kept its parent's connection open would have the node renew the parent's locks after its death."""
    with open(os.devnull, "rb") as null:
        for transport in connected:
            # The descriptor stays in use, because the inherited socket object still owns it.
            with contextlib.suppress(OSError):
                os.dup2(null.fileno(), transport.socket.fileno(), inheritable=False)
    connected.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_count_fork, after_in_parent=_count_fork, after_in_child=_drop_inherited_sockets)
