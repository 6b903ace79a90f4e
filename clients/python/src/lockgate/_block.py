"""What `hold` returns: a context manager for one block, and a decorator that holds the lock during each call."""

from __future__ import annotations

import functools
from types import TracebackType
from typing import Any, Callable, Optional, Type, TypeVar, cast

from . import _nesting
from ._acquisition import Scope
from ._decorator import Decorator
from ._driver import Driver
from ._lock import AsyncLock, Lock
from ._request import Request
from ._thread_driver import ThreadDriver

F = TypeVar("F", bound=Callable[..., Any])

_REUSED = "the result of hold() serves one block; call hold() again for the next"


class Block:
    def __init__(self, scope: Scope, request: Request) -> None:
        self._scope = scope
        self._request = request
        self._lock: Lock | None = None

    def __enter__(self) -> Lock:
        if self._lock:
            raise RuntimeError(_REUSED)
        lock = self._lock = Lock(ThreadDriver.find(), self._scope, self._request, self)
        try:
            lock._acquire()
            _nesting.enter(lock._acquisition)
        except BaseException:
            lock._acquisition.post_end()
            raise
        return lock

    def __exit__(self, kind: Optional[Type[BaseException]], error: Optional[BaseException], traceback: Optional[TracebackType]) -> None:
        if lock := self._lock:
            try:
                lock.__exit__(kind, error, traceback)
            except BaseException:
                # A signal handler may have raised before the release was queued.
                lock._acquisition.post_end()
                raise

    def __call__(self, function: F) -> F:
        """A generator holds the lock until it ends. A coroutine waits for it without blocking its event loop."""
        hold_async = functools.partial(AsyncBlock, ThreadDriver.find, self._scope, self._request)
        return cast("F", Decorator(hold_async, functools.partial(Block, self._scope, self._request)).decorate(function))


class AsyncBlock:
    def __init__(self, find_driver: Callable[[], Driver], scope: Scope, request: Request) -> None:
        self._find_driver = find_driver
        self._scope = scope
        self._request = request
        self._lock: AsyncLock | None = None

    async def __aenter__(self) -> AsyncLock:
        if self._lock:
            raise RuntimeError(_REUSED)
        lock = self._lock = AsyncLock(self._find_driver(), self._scope, self._request, self)
        await lock._acquire_async()
        _nesting.enter(lock._acquisition)
        return lock

    async def __aexit__(self, kind: Optional[Type[BaseException]], error: Optional[BaseException], traceback: Optional[TracebackType]) -> None:
        if self._lock:
            await self._lock.__aexit__(kind, error, traceback)

    def __call__(self, function: F) -> F:
        """The result has to be awaited, also if `function` is not asynchronous."""
        return cast("F", Decorator(functools.partial(AsyncBlock, self._find_driver, self._scope, self._request)).decorate(function))
