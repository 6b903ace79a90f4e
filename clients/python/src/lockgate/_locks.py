"""The entry points for threads and for asyncio. Both run the same holds, on a background loop or on the caller's."""

import asyncio
import contextlib
import functools
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple, Self, Unpack

import redis
import redis.asyncio

from . import _background
from ._errors import DeadlockError, LockCancelledError, LockLostError
from ._hold import Hold
from ._lock import AsyncLock, Lock
from ._request import LockOptions, Request
from ._session import Session
from ._transports import AsyncTransport, BlockingTransport, Transport


class _Block(NamedTuple):
    hold: Hold
    task: object


# The blocks in which the running task is or was started, outermost first.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("lockgate", default=())


def _current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.current_thread()


class _BaseLocks:
    def __init__(self, client: Any, prefix: str | bytes, transport: type[Transport]) -> None:
        self._client = client
        self._encode = client.get_encoder().encode
        self._prefix = bytes(self._encode(prefix))
        self._create_transport = functools.partial(transport, client)
        # A session cannot move to another event loop or a forked child.
        self._sessions: dict[object, Session] = {}
        self._holds: set[Hold] = set()
        self._is_closed = False

    @contextlib.contextmanager
    def _track(self, session: Session, key: str | bytes, options: LockOptions) -> Iterator[tuple[Hold, Hold | None]]:
        """Yields a new hold and the one around it. A loss replaces the block's error, which often is only its consequence."""
        hold = Hold(session, Request(self._prefix + self._encode(key), options))
        blocks = tuple(block for block in _enclosing.get() if block.hold.state == "held")
        own_blocks = [block for block in blocks if block.hold.session is session]
        task = _current_task()
        for outer, outer_task in own_blocks:
            is_in_the_way = outer.request.key == hold.request.key and (outer.request.is_exclusive or hold.request.is_exclusive)
            if is_in_the_way and outer_task is task and hold.request.wait_s > 0:
                raise DeadlockError(f"the lock '{outer.request.name}' is held by an enclosing block, and locks are not re-entrant")
        self._holds.add(hold)
        # A block that has ended is skipped above, so no reset is needed. That would fail if a framework ends the block in another context.
        _enclosing.set((*blocks, _Block(hold, task)))
        try:
            if self._is_closed:
                raise LockCancelledError("the locks are closed")
            yield hold, own_blocks[-1].hold if own_blocks else None
        except Exception as error:
            if hold.was_granted and not isinstance(error, LockLostError) and (loss := hold.find_loss()):
                raise LockLostError(loss) from error
            raise
        finally:
            self._holds.discard(hold)
        if loss := hold.find_loss():
            raise LockLostError(loss)

    def _find_session(self, scope: object) -> Session:
        return self._sessions.get(scope) or self._sessions.setdefault(scope, Session(self._create_transport))

    async def _close(self, session: Session) -> None:
        self._is_closed = True
        holds = [hold for hold in self._holds.copy() if hold.session is session]
        for hold in holds:
            hold.cancel(LockCancelledError("the locks are closed"))
            if hold.state == "held":
                hold.lose("the locks are closed")
        await asyncio.gather(*(hold.end() for hold in holds if hold.state == "ended"))
        await session.close()


class Locks(_BaseLocks):
    """Lockgate's locks for any number of threads, over one connection that has the settings of `client`. `prefix` goes before each lock's key."""

    def __init__(self, client: redis.Redis | redis.RedisCluster, *, prefix: str | bytes = "") -> None:
        if not isinstance(client, redis.Redis | redis.RedisCluster):
            raise TypeError("Locks needs a redis.Redis or redis.RedisCluster; AsyncLocks is for redis.asyncio")
        super().__init__(client, prefix, BlockingTransport)

    @contextlib.contextmanager
    def hold(self, key: str | bytes, **options: Unpack[LockOptions]) -> Iterator[Lock]:
        """Waits for the lock, renews it during the block, and releases it. Raises `LockLostError` if the lock was lost meanwhile."""
        with self._track(self._find_session(os.getpid()), key, options) as (hold, outer):
            try:
                _background.submit(hold.acquire(outer)).result()
                yield Lock(self._client, hold)
            finally:
                # The lock stays with the parent if the block has forked.
                if hold.session.pid == os.getpid():
                    _background.submit(hold.end()).result()

    def close(self) -> None:
        """Ends all waits, and tells running blocks that their locks are lost. The connection closes after the last block. The client stays open."""
        _background.submit(self._close(self._find_session(os.getpid()))).result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncLocks(_BaseLocks):
    """Lockgate's locks for any number of tasks, over one connection that has the settings of `client`. `prefix` goes before each lock's key."""

    def __init__(self, client: redis.asyncio.Redis | redis.asyncio.RedisCluster, *, prefix: str | bytes = "") -> None:
        if not isinstance(client, redis.asyncio.Redis | redis.asyncio.RedisCluster):
            raise TypeError("AsyncLocks needs a redis.asyncio.Redis or redis.asyncio.RedisCluster; Locks is for threads")
        super().__init__(client, prefix, AsyncTransport)

    @contextlib.asynccontextmanager
    async def hold(self, key: str | bytes, **options: Unpack[LockOptions]) -> AsyncIterator[AsyncLock]:
        """Waits for the lock, renews it during the block, and releases it. Raises `LockLostError` if the lock was lost meanwhile."""
        with self._track(self._find_loop_session(), key, options) as (hold, outer):
            try:
                await hold.acquire(outer)
                yield AsyncLock(self._client, hold)
            finally:
                await hold.end()

    async def close(self) -> None:
        """Ends all waits, and tells running blocks that their locks are lost. The connection closes after the last block. The client stays open."""
        await self._close(self._find_loop_session())

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _find_loop_session(self) -> Session:
        for loop in self._sessions.copy():
            if isinstance(loop, asyncio.AbstractEventLoop) and loop.is_closed():
                self._sessions.pop(loop, None)
        return self._find_session(asyncio.get_running_loop())
