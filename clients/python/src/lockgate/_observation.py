"""Follows who leads. `LOCK.OBSERVE` blocks its connection, so each observer has its own."""

import asyncio
import itertools
import os
import time
from collections.abc import AsyncGenerator, Generator
from typing import Any

import redis

from . import _clients
from ._acquisition import Scope
from ._driver import logger
from ._errors import UnavailableError, from_client, refuse_server
from ._holders import Leader, to_text
from ._request import Key
from ._resp import to_map
from ._session import RETRY_S

# It is below the silence limit, so a node that hangs is told from a leader that stays.
_WAIT_MS = 2000
_CLIENT_ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException, OSError)


class _Observation:
    """What to ask, and what the replies mean. No I/O."""

    def __init__(self, scope: Scope, key: Key) -> None:
        self.leader: Leader | None = None
        self.turns = itertools.count(os.getpid())
        self._key = key
        self._stored_key = scope.to_stored(key)
        # As `LOCK.OBSERVE` takes it. None before the first reply.
        self._seen_fence: int | None = None
        self._is_interrupted = False

    def next_command(self) -> tuple[str | bytes | int, ...]:
        if self._seen_fence is None:
            return ("LOCK.INFO", self._stored_key)
        return ("LOCK.OBSERVE", self._stored_key, self._seen_fence, "WAIT", _WAIT_MS)

    def on_reply(self, reply: list[Any] | None) -> bool:
        """Returns whether `leader` is news."""
        self._is_interrupted = False
        if reply is None:
            return False
        info = to_map(reply)
        fence, owner = info[b"fence"], info[b"owner"]
        leader = Leader(to_text(info[b"meta"] or b""), to_text(owner), fence) if fence else None
        is_news = self._seen_fence is None or leader != self.leader
        self.leader = leader
        self._seen_fence = fence or (0 if owner is None else -1)
        return is_news

    def on_error(self, cause: BaseException) -> None:
        """Raises unless it is an outage."""
        error = from_client(cause)
        if str(error).lower().startswith("err unknown"):
            error = refuse_server()
        if not isinstance(error, UnavailableError):
            error.key = self._key
            raise error from cause
        if not self._is_interrupted:
            logger.warning("the leader of %r cannot be observed, which is tried again: %s", self._key, error)
        self._is_interrupted = True


def observe(scope: Scope, key: Key) -> Generator[Leader | None]:
    scope.database.check(scope.client, key)
    observation = _Observation(scope, key)
    while not scope.is_closed:
        connection = None
        try:
            connection = _clients.connect(scope.client, next(observation.turns))
            while not scope.is_closed:
                next_at = time.monotonic() + RETRY_S
                connection.send_command(*observation.next_command())
                if observation.on_reply(connection.read_response()):
                    yield observation.leader
                else:
                    time.sleep(max(next_at - time.monotonic(), 0))
        except _CLIENT_ERRORS as error:
            observation.on_error(error)
            time.sleep(RETRY_S)
        finally:
            if connection:
                connection.disconnect()


async def observe_async(scope: Scope, key: Key) -> AsyncGenerator[Leader | None]:
    await scope.database.check_async(scope.client, key)
    observation = _Observation(scope, key)
    while not scope.is_closed:
        connection = None
        try:
            connection = await _clients.connect_async(scope.client, next(observation.turns))
            while not scope.is_closed:
                next_at = time.monotonic() + RETRY_S
                await connection.send_command(*observation.next_command())
                if observation.on_reply(await connection.read_response()):
                    yield observation.leader
                else:
                    await asyncio.sleep(next_at - time.monotonic())
        except _CLIENT_ERRORS as error:
            observation.on_error(error)
            await asyncio.sleep(RETRY_S)
        finally:
            if connection:
                await connection.disconnect(nowait=True)
