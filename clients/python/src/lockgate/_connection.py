"""One connection, from its handshake to its end."""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Coroutine
from typing import Any, NamedTuple, Protocol

import redis

from ._errors import LockError, UnavailableError, UnsupportedServerError, from_client
from ._request import Argument
from ._transports import SILENCE_LIMIT_S, Transport

_POLL_WAIT_MS = 1000


class Outcome(NamedTuple):
    """An entry of a `LOCK.POLL` reply."""

    event: bytes
    key: bytes
    owner: bytes
    fence: int | None
    ttl_ms: int | None
    reason: str
    polled_at: float
    """When the poll was sent. The outcome was delivered after that."""


class Listener(Protocol):
    def on_outcome(self, outcome: Outcome) -> None: ...

    def on_disconnect(self) -> None: ...


def to_map(fields: list[Any]) -> dict[bytes, Any]:
    return dict(zip(fields[::2], fields[1::2], strict=True))


class Connection:
    """Pipelines the commands of all tasks, and polls for outcomes all the time."""

    def __init__(self, transport: Transport, listener: Listener) -> None:
        self.failure: LockError | None = None
        # Set after the handshake, or after its failure.
        self.is_settled = asyncio.Event()
        # Whether the node is known to have one upstream server, and so no quorum.
        self.has_one_upstream = False
        self._transport = transport
        self._listener = listener
        self._replies: deque[asyncio.Future[Any]] = deque()
        # Counted in ticks, so that a blocked event loop is not taken for a silent node.
        self._silent_seconds = 0
        self.tasks: list[asyncio.Task[None]] = []
        self._start(self._read())
        self._start(self._watch())

    async def call(self, *command: Argument) -> Any:
        """Raises a `LockError`."""
        if not self.failure:
            try:
                self._transport.send(command)
            except Exception as error:  # noqa: BLE001 - a part of the command may have been sent
                self.close(error)
        if self.failure:
            raise from_client(self.failure)
        reply = asyncio.get_running_loop().create_future()
        self._replies.append(reply)
        result = await reply
        if isinstance(result, Exception):
            raise from_client(result)
        return result

    def close(self, cause: BaseException) -> None:
        if self.failure:
            return
        self.failure = from_client(cause)
        self.is_settled.set()
        while self._replies:
            self._resolve(UnavailableError(str(self.failure)))
        for task in self.tasks:
            task.cancel()
        self._listener.on_disconnect()

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self.close(ConnectionError("it was closed") if task.cancelled() else task.exception() or ConnectionError())

        self.tasks.append(asyncio.create_task(coroutine))
        self.tasks[-1].add_done_callback(on_done)

    def _resolve(self, result: object) -> None:
        reply = self._replies.popleft()
        if not reply.done():
            reply.set_result(result)

    async def _read(self) -> None:
        try:
            await self._transport.connect()
            # Some versions of asyncio lose a cancellation that coincides with the end of a timed wait, as in the handshake.
            if not self.failure:
                self._start(self._poll())
            while not self.failure:
                try:
                    result = await self._transport.receive()
                except redis.ResponseError as error:
                    result = error
                self._silent_seconds = 0
                self._resolve(result)
        except Exception as error:  # noqa: BLE001 - every failure ends the connection
            self.close(error)
        finally:
            with contextlib.suppress(redis.RedisError, OSError):
                await self._transport.close()

    async def _watch(self) -> None:
        while self._silent_seconds <= SILENCE_LIMIT_S:
            await asyncio.sleep(1)
            self._silent_seconds += 1
        raise TimeoutError(f"no reply for {SILENCE_LIMIT_S} s")

    async def _poll(self) -> None:
        await self._check_server()
        with contextlib.suppress(LockError):
            self.has_one_upstream = len(to_map(await self.call("LOCK.HEALTH"))[b"upstreams"]) == 1
        self.is_settled.set()
        while True:
            polled_at = time.monotonic()
            for entry in map(to_map, await self.call("LOCK.POLL", "WAIT", _POLL_WAIT_MS)):
                reason = (entry[b"reason"] or b"").decode(errors="replace")
                outcome = Outcome(entry[b"event"], entry[b"key"], entry[b"owner"], entry[b"fence"], entry[b"ttl"], reason, polled_at)
                self._listener.on_outcome(outcome)

    async def _check_server(self) -> None:
        try:
            await self.call("LOCK.POLL")
        except LockError as error:
            if not str(error).lower().startswith("err unknown"):
                raise
        else:
            return
        try:
            await self.call("LOCK.HELP")
        except LockError:
            raise UnsupportedServerError(
                "the server is not Lockgate: connect the client to a Lockgate node (port 7379 by default) in front of Redis"
            ) from None
        raise UnsupportedServerError("this Lockgate is too old: the package needs version 0.3.0 or later")
