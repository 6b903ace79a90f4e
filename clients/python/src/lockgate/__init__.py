"""Lockgate's queued, fenced locks for redis-py, with threads and asyncio."""

from ._errors import (
    DeadlockError,
    LockCancelledError,
    LockError,
    LockLostError,
    LockTimeoutError,
    UnavailableError,
    UnsupportedServerError,
)
from ._holders import Holder
from ._lock import AsyncLock, Lock
from ._locks import AsyncLocks, Locks
from ._request import LockOptions

__all__ = [
    "AsyncLock",
    "AsyncLocks",
    "DeadlockError",
    "Holder",
    "Lock",
    "LockCancelledError",
    "LockError",
    "LockLostError",
    "LockOptions",
    "LockTimeoutError",
    "Locks",
    "UnavailableError",
    "UnsupportedServerError",
]
