"""Refuses a client that has left its database by `SELECT`. Its locks would be in another one than its keys and its rivals' locks.

redis-py does not note a `SELECT`, so the server is asked: once if the client has a connection already, and again after each later one.
"""

import asyncio
import contextlib
import inspect
import re
from collections.abc import Iterator
from typing import Any

import redis

from ._errors import LockError
from ._holders import to_text
from ._request import Key


class Database:
    """It takes the place of the client's parser for the reply to `SELECT`, and so learns of each."""

    def __init__(self, client: Any) -> None:
        # Until a check has passed, each call makes one.
        self._is_in_doubt = getattr(client, "connection", None) is not None
        self._is_pool_checked = self._is_in_doubt
        self._parse: Any = None
        if hasattr(client, "connection_pool"):
            self._parse = client.response_callbacks.get("SELECT")
            client.set_response_callback("SELECT", self)

    @classmethod
    def of(cls, client: Any) -> Database:
        known = getattr(client, "response_callbacks", {}).get("SELECT")
        return known if isinstance(known, cls) else cls(client)

    def __call__(self, reply: Any, **options: Any) -> Any:
        self._is_in_doubt = True
        return self._parse(reply, **options) if self._parse else reply

    def check(self, client: Any, key: Key) -> None:
        if self._is_in_doubt:
            self._ask(client, key)

    async def check_async(self, client: Any, key: Key) -> None:
        if self._is_in_doubt:
            await self._ask_async(client, key)

    def check_pool(self, client: Any) -> None:
        """It is part of the package's handshake, which has a time limit even if the client has none."""
        if self._claim_idle_connection(client):
            self._ask(client)

    async def check_pool_async(self, client: Any) -> None:
        reader = getattr(self._claim_idle_connection(client), "_reader", None)
        if getattr(reader, "_loop", None) is asyncio.get_running_loop():
            await self._ask_async(client)

    def _claim_idle_connection(self, client: Any) -> Any:
        """The connection that the client would use next, but only at the first call."""
        was_checked, self._is_pool_checked = self._is_pool_checked, True
        pool = getattr(client, "connection_pool", None)
        idle = getattr(pool, "_available_connections", None) or getattr(getattr(pool, "pool", None), "queue", ())
        return None if was_checked else next(reversed(idle), None)

    def _ask(self, client: Any, key: Key | None = None) -> None:
        with self._ignoring_errors():
            self._judge(client, key, client.execute_command("CLIENT", "INFO"))

    async def _ask_async(self, client: Any, key: Key | None = None) -> None:
        """A coroutine can also be decorated with the lock of a client that is not asynchronous."""
        with self._ignoring_errors():
            info = client.execute_command("CLIENT", "INFO")
            self._judge(client, key, await info if inspect.isawaitable(info) else info)

    @contextlib.contextmanager
    def _ignoring_errors(self) -> Iterator[None]:
        """A user who may not ask is not asked again, because each denial is logged."""
        try:
            yield
        except redis.RedisError as error:
            self._is_in_doubt &= not isinstance(error, redis.ResponseError)

    def _judge(self, client: Any, key: Key | None, info: object) -> None:
        selected = re.search(r"\bdb=(\d+)", str(to_text(info)))
        settings = client.connection_pool.connection_kwargs
        own = int(settings.get("db") or 0)
        # A hook can select any database, and does that on the package's connections too.
        db = int(selected[1]) if selected and not settings.get("redis_connect_func") else own
        self._is_in_doubt = db != own
        if db != own:
            error = LockError(f"the client has selected database {db}, which redis-py forgets when it reconnects; create it with db={db}")
            error.key = key
            raise error
