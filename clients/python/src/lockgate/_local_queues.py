"""Keeps a lock in use while its callers give up faster than it serves them.

The head of such a queue has always just given up, and its `LOCK.CANCEL` is still on its way. It is granted the lock and releases it, and by then
the same is true of the next. So a call whose turn has come too late passes that turn to a later call of this process.
"""

import math
from typing import Protocol

from ._request import Request

# One missed turn is chance, and changes no order. A second one within this time is overload.
_OVERLOAD_S = 1
# An heir has waited for at most this part of the time after which its predecessor gave up, so it has time left for its work.
_HEIR_AGE_PART = 0.5


class Waiter(Protocol):
    request: Request
    started_at: float

    def is_waiting(self) -> bool: ...


def _can_inherit(request: Request) -> bool:
    """An heir that waits for any of several keys could get a second one."""
    return request.is_exclusive and not request.is_leadership and not request.is_any


class _Queue[W]:
    def __init__(self) -> None:
        # Oldest first.
        self.waiters: dict[W, None] = {}
        self.missed_at = -math.inf


class LocalQueues[W: Waiter]:
    """The calls of one client that are in a queue on the server, by key."""

    def __init__(self) -> None:
        self._queues: dict[bytes, _Queue[W]] = {}

    def join(self, key: bytes, waiter: W) -> None:
        (self._queues.get(key) or self._queues.setdefault(key, _Queue())).waiters[waiter] = None

    def leave(self, key: bytes, waiter: W) -> None:
        waiters = self._queues[key].waiters
        del waiters[waiter]
        if not waiters:
            del self._queues[key]

    def choose_heir(self, key: bytes, quitter: W, now: float) -> W | None:
        """Notes that `quitter` has missed its turn."""
        queue = self._queues.get(key)
        if not queue or not _can_inherit(quitter.request):
            return None
        is_overloaded = now < queue.missed_at + _OVERLOAD_S
        queue.missed_at = now
        if not is_overloaded:
            return None
        earliest_start = now - (now - quitter.started_at) * _HEIR_AGE_PART
        for waiter in queue.waiters:
            is_alike = _can_inherit(waiter.request) and waiter.request.priority == quitter.request.priority
            if is_alike and waiter.started_at >= earliest_start and waiter.is_waiting():
                return waiter
        return None
