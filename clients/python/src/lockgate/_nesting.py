"""Which block waits for a call.

The server finds a deadlock only if such a block shares its owner with the call, and finds false ones if any other block does.
"""

import asyncio
from contextvars import ContextVar
from typing import NamedTuple

from . import _tasks
from ._acquisition import Acquisition
from ._errors import DeadlockError
from ._session import identify


class _Block(NamedTuple):
    acquisition: Acquisition
    task: object


# The blocks in which the running task is or was started, outermost first.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("lockgate", default=())


def _find_enclosing() -> list[_Block]:
    return [block for block in _enclosing.get() if block.acquisition.is_held and not block.acquisition.is_leaving]


async def wait_until_linked() -> None:
    """An eager task starts to run before the task that has created it can await it."""
    if any(block.task != _tasks.find_current() for block in _find_enclosing()):
        await asyncio.sleep(0)


def find_outer(inner: Acquisition) -> Acquisition | None:
    """Returns the innermost block that may wait for `inner`, and raises `DeadlockError` if one that must has a key that `inner` would wait for."""
    # The server would answer such a call with a key that the block's owner has, so it needs an owner of its own.
    if inner.request.is_any:
        return None
    outer = None
    current = _tasks.find_current()
    for held, task in _find_enclosing():
        is_same_server = identify(held.scope.client) == identify(inner.scope.client) and held.driver is inner.driver
        if not is_same_server:
            continue
        if not _tasks.must_wait(task, current):
            if _tasks.may_wait(task, held.handle(), current):
                outer = held
            continue
        outer = held
        if inner.request.wait_s > 0 and (held.request.is_exclusive or inner.request.is_exclusive):
            for key in inner.request.keys:
                if any(key.stored == held_key.stored for held_key in held.keys):
                    error = DeadlockError(f"the lock {key} is held by an enclosing block, and locks are not re-entrant")
                    error.key = key.given
                    raise error
    return outer


def enter(acquisition: Acquisition) -> None:
    """A block that has ended is skipped, so nothing is reset. That would fail if a framework ends the block in another context."""
    _enclosing.set((*_find_enclosing(), _Block(acquisition, _tasks.find_current())))
