"""A lock that is held."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Self, Unpack

import redis

from . import _loop_driver, _nesting
from ._acquisition import RELEASE_PATIENCE_S, Acquisition, Scope
from ._block import AsyncBlock, Block
from ._driver import Callback, Driver
from ._errors import LockLostError, LockTimeoutError, UnavailableError, shows_data
from ._request import Argument, Keys, LockOptions, Request
from ._thread_driver import ThreadDriver
from ._tracing import Trace


class _Attribute[T]:
    """Like `property`, but an instance can have a value of its own, as a test's fake of a lock does."""

    def __init__(self, read: Callable[[Any], T]) -> None:
        self._read = read
        functools.update_wrapper(self, read)  # type: ignore[arg-type]

    def __get__(self, instance: object, kind: object = None) -> T:
        return self if instance is None else self._read(instance)  # type: ignore[return-value]


class LostEvent(threading.Event):
    """Set, and true, once the lock is lost."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__()
        self._acquisition = acquisition
        acquisition.loss_listeners.append(self.set)

    def is_set(self) -> bool:
        return self._acquisition.find_loss() is not None

    def __bool__(self) -> bool:
        return self.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set() or super().wait(timeout)


class AsyncLostEvent(asyncio.Event):
    """Set, and true, once the lock is lost."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__()
        self._acquisition = acquisition
        acquisition.loss_listeners.append(self.set)
        if self.is_set():
            self.set()

    def is_set(self) -> bool:
        return self._acquisition.find_loss() is not None

    def __bool__(self) -> bool:
        return self.is_set()


class _BaseLock:
    """With several keys, `key`, `owner`, `fence` and `guard` are those of the first that the call has named, or of the one that it has got."""

    def __init__(self, driver: Driver, scope: Scope, request: Request, block: object = None, parent: Acquisition | None = None) -> None:
        # A program that drops the result of `acquire` may be at work all the same, and expect the lock to last for its `ttl`.
        self._acquisition = Acquisition(driver, scope, request, block or self, 0 if block else request.ttl_s)
        self._acquisition.thread = threading.get_ident()
        self._parent = parent
        self._trace: Trace | None = None

    @_Attribute
    def key(self) -> bytes:
        """The key on the server, with the prefix."""
        return self._acquisition.keys[0].stored

    @_Attribute
    def owner(self) -> str:
        return self._acquisition.find_hold(self.key).owner.name.decode()

    @_Attribute
    def fence(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        return self._acquisition.find_hold(self.key).fence

    @_Attribute
    def fences(self) -> list[int]:
        """The fence of each key, in the order of the call."""
        return [self._acquisition.find_hold(key.stored).fence for key in self._acquisition.keys]

    @_Attribute
    def waited(self) -> float:
        """The seconds from the call until the grant."""
        return self._acquisition.waited_s

    def _prepare_start(self) -> Callable[[Callback], None]:
        acquisition = self._acquisition
        if self._parent:
            return functools.partial(acquisition.start_through, self._parent)
        return functools.partial(acquisition.start, _nesting.find_outer(acquisition))

    def _nest[L: _BaseLock](self, kind: type[L], keys: Keys, options: LockOptions) -> Callable[[object], L]:
        """Returns a function that creates a lock of this lock's owner, for a block or for None."""
        parent = self._acquisition
        request = Request(keys, options, parent.scope.to_stored)
        return lambda block: kind(parent.driver, parent.scope, request, block, parent)

    def _check_database(self) -> None:
        scope = self._acquisition.scope
        scope.database.check(scope.client, self._acquisition.keys[0].given)

    async def _check_database_async(self) -> None:
        scope = self._acquisition.scope
        await scope.database.check_async(scope.client, self._acquisition.keys[0].given)

    async def _acquire_async(self) -> None:
        acquisition = self._acquisition
        await self._check_database_async()
        self._trace = Trace.start(acquisition.request)
        try:
            await _nesting.wait_until_linked()
            await _loop_driver.run(acquisition.driver, self._prepare_start())
            self._finish_wait()
        except BaseException as error:
            await self._end_async(error)
            raise

    async def _end_async(self, error: BaseException | None) -> None:
        acquisition = self._acquisition
        acquisition.is_leaving = True
        acquisition.is_cancelled = isinstance(error, asyncio.CancelledError)
        try:
            # A coroutine that is being closed cannot wait.
            if isinstance(error, GeneratorExit):
                acquisition.post_end()
            else:
                await _loop_driver.run(acquisition.driver, acquisition.end, RELEASE_PATIENCE_S)
        finally:
            self._end_trace(error)

    def _end_trace(self, error: BaseException | None) -> None:
        trace, self._trace = self._trace, None
        if trace:
            trace.end(self._acquisition.find_loss() if trace.is_holding else error)

    def _finish_wait(self) -> None:
        """Raises unless the lock was granted."""
        if self._acquisition.error:
            raise self._acquisition.error
        if not self._acquisition.was_granted:
            raise UnavailableError("no lock can be taken while the interpreter shuts down, or by the thread that renews locks")
        if self._trace:
            self._trace.start_hold(self.key, self.fence)

    def _raise_loss(self, error: BaseException | None = None) -> None:
        """A loss replaces the block's error, which often is only its consequence."""
        is_replaceable = error is None or (isinstance(error, Exception) and not isinstance(error, LockLostError))
        if is_replaceable and (loss := self._acquisition.find_loss()):
            raise loss from error

    def _guard_command(self, name: str, *args: Argument) -> list[Argument]:
        self._raise_loss()
        # The key can still be held, by another call that has entered it.
        if self._acquisition.is_leaving:
            error = LockLostError(f"the lock {self._acquisition.keys[0]} is lost: it was released")
            error.key = self._acquisition.keys[0].given
            raise error
        return ["LOCK.GUARD", self.key, self.fence, name, *args]

    @contextlib.contextmanager
    def _raising_on_loss(self, is_wrong_type_a_loss: bool) -> Iterator[None]:
        """`WRONGTYPE` from a guarded command can be about the command's own key."""
        try:
            yield
        except redis.ResponseError as error:
            if str(error).startswith("FENCED ") or (shows_data(error) and (is_wrong_type_a_loss or not _is_wrong_type(error))):
                self._acquisition.find_hold(self.key).lose(str(error))
                self._raise_loss()
            raise


def _is_wrong_type(error: redis.ResponseError) -> bool:
    return str(error).startswith("WRONGTYPE ")


class Lock(_BaseLock):
    @functools.cached_property
    def lost(self) -> LostEvent:
        return LostEvent(self._acquisition)

    def guard(self, name: str, *args: Argument) -> Any:
        """Runs a command, such as `guard("SET", key, value)`, only if the lock is still held. Otherwise it raises `LockLostError`."""
        self._check_database()
        execute = self._acquisition.scope.client.execute_command
        try:
            with self._raising_on_loss(is_wrong_type_a_loss=False):
                return execute(*self._guard_command(name, *args))
        except redis.ResponseError as error:
            if _is_wrong_type(error):
                with self._raising_on_loss(is_wrong_type_a_loss=True):
                    execute("LOCK.HOLDERS", self.key)
            raise

    def hold(self, key: Keys, **options: Unpack[LockOptions]) -> Block[Lock]:
        """Like `Locks.hold`, but for this lock's owner. Only its keys, and those of the locks it was taken through, are entered again."""
        return Block(self._nest(Lock, key, options), self._nest(AsyncLock, key, options))

    def acquire(self, key: Keys, **options: Unpack[LockOptions]) -> Lock:
        """Like `hold`, without a block."""
        lock = self._nest(Lock, key, options)(None)
        lock._acquire()
        return lock

    def try_acquire(self, key: Keys, **options: Unpack[LockOptions]) -> Lock | None:
        """Like `acquire`, but returns None if the lock is not free within `wait`, which is 0 by default."""
        options.setdefault("wait", 0)
        try:
            return self.acquire(key, **options)
        except LockTimeoutError:
            return None

    def release(self) -> None:
        """Gives up the lock, from any thread. Raises `LockLostError` if it was lost meanwhile. A second release does nothing more."""
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._end(error)
        self._raise_loss(error)

    def _acquire(self) -> None:
        self._check_database()
        self._trace = Trace.start(self._acquisition.request)
        try:
            self._thread_driver().run(self._prepare_start())
            self._finish_wait()
        except BaseException as error:
            self._end(error)
            raise

    def _end(self, error: BaseException | None) -> None:
        self._acquisition.is_leaving = True
        # The garbage collector closes generators at any point, also where nothing may block.
        if isinstance(error, GeneratorExit):
            self._acquisition.post_end()
        else:
            self._thread_driver().run(self._acquisition.end, RELEASE_PATIENCE_S)
        self._end_trace(error)

    def _thread_driver(self) -> ThreadDriver:
        driver = self._acquisition.driver
        assert isinstance(driver, ThreadDriver)
        return driver


class AsyncLock(_BaseLock):
    @functools.cached_property
    def lost(self) -> AsyncLostEvent:
        return AsyncLostEvent(self._acquisition)

    async def guard(self, name: str, *args: Argument) -> Any:
        """Runs a command, such as `guard("SET", key, value)`, only if the lock is still held. Otherwise it raises `LockLostError`."""
        await self._check_database_async()
        execute = self._acquisition.scope.client.execute_command
        try:
            with self._raising_on_loss(is_wrong_type_a_loss=False):
                return await execute(*self._guard_command(name, *args))
        except redis.ResponseError as error:
            if _is_wrong_type(error):
                with self._raising_on_loss(is_wrong_type_a_loss=True):
                    await execute("LOCK.HOLDERS", self.key)
            raise

    def hold(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncBlock[AsyncLock]:
        """Like `AsyncLocks.hold`, but for this lock's owner. Only its keys, and those of the locks it was taken through, are entered again."""
        return AsyncBlock(self._nest(AsyncLock, key, options))

    async def acquire(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncLock:
        """Like `hold`, without a block."""
        lock = self._nest(AsyncLock, key, options)(None)
        await lock._acquire_async()
        return lock

    async def try_acquire(self, key: Keys, **options: Unpack[LockOptions]) -> AsyncLock | None:
        """Like `acquire`, but returns None if the lock is not free within `wait`, which is 0 by default."""
        options.setdefault("wait", 0)
        try:
            return await self.acquire(key, **options)
        except LockTimeoutError:
            return None

    async def release(self) -> None:
        """Gives up the lock, from any task. Raises `LockLostError` if it was lost meanwhile. A second release does nothing more."""
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        await self._end_async(error)
        self._raise_loss(error)
