"""The entry points for threads and for asyncio."""

import contextlib
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from typing import Any, Self, Unpack

import redis
import redis.asyncio

from . import _election, _loop_driver, _observation
from ._acquisition import RELEASE_PATIENCE_S, Scope, close_scope
from ._block import AsyncBlock, Block
from ._errors import LockTimeoutError, from_client
from ._holders import Holder, Leader, find_leader, parse_holders
from ._lock import AsyncLock, Lock
from ._loop_driver import LoopDriver
from ._request import AnyOptions, Key, Keys, LeadOptions, LockOptions, Request
from ._thread_driver import ThreadDriver


class _BaseLocks:
    def __init__(self, client: Any, prefix: Key, name: str) -> None:
        if hasattr(client, "command_stack"):
            raise TypeError("locks need a client, and not its pipeline")
        if not isinstance(name, str):
            raise TypeError("the name of the locks is a str, such as that of the program")
        self._scope = Scope(client, self._to_stored, name)
        self._encode = client.get_encoder().encode
        self._prefix = bytes(self._encode(prefix))

    def _to_stored(self, key: Key) -> bytes:
        return self._prefix + bytes(self._encode(key))

    def _request(self, keys: Keys, options: LockOptions) -> Request:
        return Request(keys, options, self._to_stored)


@contextlib.contextmanager
def _raising_lock_errors(key: Key) -> Iterator[None]:
    try:
        yield
    except redis.RedisError as cause:
        error = from_client(cause)
        error.key = key
        raise error from cause


class Locks(_BaseLocks):
    """Lockgate's locks for any number of threads. `prefix` goes before each lock's key, and `name` before each owner.

    All `Locks` of a client share one connection, which has the client's settings.
    """

    def __init__(self, client: redis.Redis | redis.RedisCluster, *, prefix: Key = "", name: str = "") -> None:
        if not isinstance(client, (redis.Redis, redis.RedisCluster)):
            raise TypeError("Locks needs a redis.Redis or redis.RedisCluster; AsyncLocks is for redis.asyncio")
        super().__init__(client, prefix, name)

    def hold(self, key: Keys, **options: Unpack[LockOptions]) -> Block[Lock]:
        """Waits for the lock, renews it during the block, and releases it. Raises `LockLostError` if the lock was lost meanwhile.

        `key` can be a list of keys. The result also decorates functions, with or without `async`.
        """
        return self.__hold(self._request(key, options))

    def hold_any(self, keys: Keys, **options: Unpack[AnyOptions]) -> Block[Lock]:
        """Like `hold`, for the first of the keys that is free or becomes free. The lock's `key` says which."""
        return self.__hold(Request.for_any(keys, options, self._to_stored))

    def __hold(self, request: Request) -> Block[Lock]:
        return Block(
            lambda block: Lock(ThreadDriver.find(), self._scope, request, block),
            lambda block: AsyncLock(ThreadDriver.find(), self._scope, request, block),
        )

    def acquire(self, key: Keys, **options: Unpack[LockOptions]) -> Lock:
        """Waits for the lock, and renews it until its `release()`."""
        return self.__acquire(self._request(key, options))

    def acquire_any(self, keys: Keys, **options: Unpack[AnyOptions]) -> Lock:
        """Like `hold_any`, without a block."""
        return self.__acquire(Request.for_any(keys, options, self._to_stored))

    def __acquire(self, request: Request) -> Lock:
        lock = Lock(ThreadDriver.find(), self._scope, request)
        lock._acquire()
        return lock

    def try_acquire(self, key: Keys, **options: Unpack[LockOptions]) -> Lock | None:
        """Like `acquire`, but returns None if the lock is not free within `wait`, which is 0 by default."""
        options.setdefault("wait", 0)
        try:
            return self.acquire(key, **options)
        except LockTimeoutError:
            return None

    def holders(self, key: Key) -> list[Holder]:
        """Lists who holds the lock now, in any process."""
        with _raising_lock_errors(key):
            return parse_holders(self._scope.client.execute_command("LOCK.HOLDERS", self._to_stored(key)))

    def lead[T](self, key: Key, value: str, work: Callable[[Lock], T], **options: Unpack[LeadOptions]) -> T:
        """Campaigns until it leads, and then calls `work`, while followers see `value`. When `work` ends, it resigns and passes the result on.

        If the leadership is lost, `work` learns that from `lock.lost`. When it has ended, the campaign starts again.
        """
        request = Request.for_campaign(key, value, options, self._to_stored)
        return _election.lead(lambda: Lock(ThreadDriver.find(), self._scope, request), work)

    def leader(self, key: Key) -> Leader | None:
        """Who leads now, in any process."""
        return find_leader(self.holders(key))

    def observe(self, key: Key) -> Generator[Leader | None]:
        """Yields who leads now, and then each change, until `close()`. It outlasts outages, and has a connection of its own."""
        return _observation.observe(self._scope, key)

    def close(self) -> None:
        """Ends all waits, and tells holders that their locks are lost. The connection closes after the last release. The client stays open."""
        self._scope.is_closed = True
        driver = ThreadDriver.find()
        driver.run(functools.partial(close_scope, driver, self._scope), RELEASE_PATIENCE_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncLocks(_BaseLocks):
    """Lockgate's locks for any number of tasks. `prefix` goes before each lock's key, and `name` before each owner.

    All `AsyncLocks` of a client share one connection on each event loop, which has the client's settings.
    """

    def __init__(self, client: redis.asyncio.Redis | redis.asyncio.RedisCluster, *, prefix: Key = "", name: str = "") -> None:
        if not isinstance(client, (redis.asyncio.Redis, redis.asyncio.RedisCluster)):
            raise TypeError("AsyncLocks needs a redis.asyncio.Redis or redis.asyncio.RedisCluster; Locks is for threads")
        super().__init__(client, prefix, name)

    def hold(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncBlock[AsyncLock]:
        """Waits for the lock, renews it during the block, and releases it. Raises `LockLostError` if the lock was lost meanwhile.

        `key` can be a list of keys. The result also decorates an `async def`.
        """
        return self.__hold(self._request(key, options))

    def hold_any(self, keys: Keys, **options: Unpack[AnyOptions]) -> AsyncBlock[AsyncLock]:
        """Like `hold`, for the first of the keys that is free or becomes free. The lock's `key` says which."""
        return self.__hold(Request.for_any(keys, options, self._to_stored))

    def __hold(self, request: Request) -> AsyncBlock[AsyncLock]:
        return AsyncBlock(lambda block: AsyncLock(LoopDriver.find(), self._scope, request, block))

    async def acquire(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncLock:
        """Waits for the lock, and renews it until its `release()`."""
        return await self.__acquire(self._request(key, options))

    async def acquire_any(self, keys: Keys, **options: Unpack[AnyOptions]) -> AsyncLock:
        """Like `hold_any`, without a block."""
        return await self.__acquire(Request.for_any(keys, options, self._to_stored))

    async def __acquire(self, request: Request) -> AsyncLock:
        lock = AsyncLock(LoopDriver.find(), self._scope, request)
        await lock._acquire_async()
        return lock

    async def try_acquire(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncLock | None:
        """Like `acquire`, but returns None if the lock is not free within `wait`, which is 0 by default."""
        options.setdefault("wait", 0)
        try:
            return await self.acquire(key, **options)
        except LockTimeoutError:
            return None

    async def holders(self, key: Key) -> list[Holder]:
        """Lists who holds the lock now, in any process."""
        with _raising_lock_errors(key):
            return parse_holders(await self._scope.client.execute_command("LOCK.HOLDERS", self._to_stored(key)))

    async def lead[T](self, key: Key, value: str, work: Callable[[AsyncLock], Awaitable[T]], **options: Unpack[LeadOptions]) -> T:
        """Campaigns until it leads, and then awaits `work`, while followers see `value`. When `work` ends, it resigns and passes the result on.

        If the leadership is lost, `work` learns that from `lock.lost`. When it has ended, the campaign starts again.
        """
        request = Request.for_campaign(key, value, options, self._to_stored)
        return await _election.lead_async(lambda: AsyncLock(LoopDriver.find(), self._scope, request), work)

    async def leader(self, key: Key) -> Leader | None:
        """Who leads now, in any process."""
        return find_leader(await self.holders(key))

    def observe(self, key: Key) -> AsyncGenerator[Leader | None]:
        """Yields who leads now, and then each change, until `close()`. It outlasts outages, and has a connection of its own."""
        return _observation.observe_async(self._scope, key)

    async def close(self) -> None:
        """Ends all waits, and tells holders that their locks are lost. The connection closes after the last release. The client stays open."""
        self._scope.is_closed = True
        driver = LoopDriver.find()
        await _loop_driver.run(driver, functools.partial(close_scope, driver, self._scope), RELEASE_PATIENCE_S)

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
