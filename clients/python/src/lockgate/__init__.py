"""Lockgate's queued, fenced locks for redis-py, with threads and asyncio."""

from ._errors import (
    DeadlockError,
    LockCancelledError,
    LockError,
    LockLostError,
    LockSupersededError,
    LockTimeoutError,
    UnavailableError,
    UnsupportedServerError,
)
from ._holders import Holder, Leader
from ._lock import AsyncLock, Lock
from ._locks import AsyncLocks, Locks
from ._request import AnyOptions, LeadOptions, LockOptions

__all__ = [
    "AnyOptions",
    "AsyncLock",
    "AsyncLocks",
    "DeadlockError",
    "Holder",
    "LeadOptions",
    "Leader",
    "Lock",
    "LockCancelledError",
    "LockError",
    "LockLostError",
    "LockOptions",
    "LockSupersededError",
    "LockTimeoutError",
    "Locks",
    "UnavailableError",
    "UnsupportedServerError",
]
