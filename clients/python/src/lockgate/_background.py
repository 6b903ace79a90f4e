"""The event loop on which the locks of all threads run."""

import asyncio
import os
import selectors
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")

_mutex = threading.Lock()
# A forked child starts a loop of its own. It keeps that of its parent, whose tasks must not be finalized.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def submit(coroutine: Coroutine[Any, Any, T]) -> Future[T]:
    with _mutex:
        loop = _loops.get(os.getpid())
        if loop is None:
            # Unlike epoll, these selectors have no state in the kernel that a child would share.
            loop = asyncio.SelectorEventLoop(getattr(selectors, "PollSelector", selectors.SelectSelector)())
            threading.Thread(target=loop.run_forever, name="lockgate", daemon=True).start()
            _loops[os.getpid()] = loop
    return asyncio.run_coroutine_threadsafe(coroutine, loop)


async def run_blocking(function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, whose threads would delay the exit of the process and refuse work once the main thread has ended."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            result.set_exception(error)

    threading.Thread(target=run, name="lockgate-connect", daemon=True).start()
    return await asyncio.wrap_future(result)


def _reset_mutex() -> None:
    global _mutex
    _mutex = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_mutex)
