"""A candidate: it campaigns, works while it leads, and campaigns again after a loss."""

import asyncio
import contextlib
import inspect
import sys
import time
from collections.abc import Awaitable, Callable, Iterator

from ._driver import logger
from ._errors import LockError, LockLostError
from ._lock import AsyncLock, Lock

_CAMPAIGN_PAUSE_S = 1
# Asking again cannot cure these. An error without a code is the package's own.
_FINAL_CODES = {None, "ERR", "WRONGTYPE", "NOPERM", "NOAUTH", "WRONGPASS"}


def lead[T](create_lock: Callable[[], Lock], work: Callable[[Lock], T]) -> T:
    if not callable(work) or inspect.iscoroutinefunction(work):
        raise TypeError("lead() needs a function that takes the lock; AsyncLocks is for an async def")
    while True:
        lock = create_lock()
        try:
            lock._acquire()
        except LockError as error:
            _excuse_refusal(error)
            time.sleep(_CAMPAIGN_PAUSE_S)
            continue
        try:
            with _excusing_after_loss(lock):
                result = work(lock)
                if not lock.lost:
                    return result
        finally:
            lock._end(sys.exception())


async def lead_async[T](create_lock: Callable[[], AsyncLock], work: Callable[[AsyncLock], Awaitable[T]]) -> T:
    if not callable(work):
        raise TypeError("lead() needs an async function that takes the lock")
    while True:
        lock = create_lock()
        try:
            await lock._acquire_async()
        except LockError as error:
            _excuse_refusal(error)
            await asyncio.sleep(_CAMPAIGN_PAUSE_S)
            continue
        try:
            with _excusing_after_loss(lock):
                result = await work(lock)
                if not lock.lost:
                    return result
        finally:
            await lock._end_async(sys.exception())


def _excuse_refusal(error: LockError) -> None:
    """Raises `error` unless another campaign may succeed."""
    if error.code in _FINAL_CODES and not isinstance(error, LockLostError):
        raise error
    logger.warning("the campaign for %r has failed, and starts again: %s", error.key, error)


@contextlib.contextmanager
def _excusing_after_loss(lock: Lock | AsyncLock) -> Iterator[None]:
    """An error of the work is often only the consequence of a loss, and then does not end the campaign."""
    try:
        yield
    except Exception as error:
        if not lock.lost:
            raise
        if not isinstance(error, LockLostError):
            logger.warning("the work of a leader has failed after its leadership was lost", exc_info=error)
