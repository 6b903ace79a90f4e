"""Which block waits for a call. Only such a block shares its owner with the call, because the server would otherwise find false deadlocks."""

from __future__ import annotations

import asyncio
import threading
import weakref
from contextvars import ContextVar
from typing import NamedTuple

from ._acquisition import Acquisition
from ._errors import DeadlockError
from ._session import identify


class _Block(NamedTuple):
    acquisition: Acquisition
    task: object


# The blocks in which the running task is or was started, outermost first.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("lockgate", default=())
# Each task of a large `gather` would otherwise search all the others.
_gathered_ids: weakref.WeakKeyDictionary[object, frozenset[int]] = weakref.WeakKeyDictionary()


def _current_task() -> object:
    try:
        return asyncio.current_task() or threading.get_ident()
    except RuntimeError:
        return threading.get_ident()


def _waits_for(waiter: object, task: object) -> bool:
    """Follows `await`, and then one `asyncio.gather`. asyncio has no public way to ask; without these attributes, a deadlock ends with its wait."""
    while waiter is not None and waiter != task:
        if children := getattr(waiter, "_children", None):
            if waiter not in _gathered_ids:
                _gathered_ids[waiter] = frozenset(map(id, children))
            return id(task) in _gathered_ids[waiter]
        waiter = getattr(waiter, "_fut_waiter", None)
    return waiter is not None


def _find_enclosing() -> list[_Block]:
    return [block for block in _enclosing.get() if block.acquisition.is_held and not block.acquisition.is_leaving]


def find_outer(inner: Acquisition) -> Acquisition | None:
    """Returns the innermost such block, and raises `DeadlockError` if one of them has a key that `inner` would wait for."""
    outer = None
    for held, task in _find_enclosing():
        is_same_server = identify(held.scope.client) == identify(inner.scope.client) and held.driver is inner.driver
        if not (is_same_server and _waits_for(task, _current_task())):
            continue
        outer = held
        if inner.request.wait_s > 0 and (held.request.is_exclusive or inner.request.is_exclusive):
            for key in inner.request.keys:
                if any(key.stored == held_key.stored for held_key in held.request.keys):
                    error = DeadlockError(f"the lock {key} is held by an enclosing block, and locks are not re-entrant")
                    error.key = key.given
                    raise error
    return outer


def enter(acquisition: Acquisition) -> None:
    """A block that has ended is skipped, so nothing is reset. That would fail if a framework ends the block in another context."""
    _enclosing.set((*_find_enclosing(), _Block(acquisition, _current_task())))
