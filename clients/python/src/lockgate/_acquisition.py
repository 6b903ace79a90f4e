"""The holds of one call, which are granted, lost and ended together."""

import contextlib
import math
import warnings
import weakref
from collections.abc import Callable
from typing import Any

from ._database import Database
from ._driver import Callback, Driver, Timer, logger
from ._errors import DeadlockError, LockCancelledError, LockError, LockLostError, LockTimeoutError
from ._hold import Hold
from ._owner import Owner
from ._request import Key, LockKey, Request
from ._session import Session, Sessions

# How long a task waits for its release before that goes on in the background.
RELEASE_PATIENCE_S = 2


class Scope:
    """The calls of one `Locks`."""

    def __init__(self, client: Any, to_stored: Callable[[Key], bytes], name: str) -> None:
        self.client = client
        self.database = Database.of(client)
        self.name = name
        self.to_stored = to_stored
        self.is_closed = False


class Acquisition:
    """Takes its keys in sorted order, so that two calls cannot deadlock. Only `find_loss` and `post_end` may be called from outside of the driver.

    It lasts only while the program refers to `handle`, because an exception can skip any code that would end it.
    """

    def __init__(self, driver: Driver, scope: Scope, request: Request, handle: object, orphan_grace_s: float) -> None:
        self.driver = driver
        self.scope = scope
        self.request = request
        self.holds: list[Hold] = []
        self.is_held = False
        # Set by the holder before it posts the end.
        self.is_leaving = False
        self.is_cancelled = False
        self.error: LockError | None = None
        self.loss_listeners: list[Callback] = []
        # The thread that has asked for the lock.
        self.thread: Any = None
        self.handle = weakref.ref(handle)
        self._orphan_grace_s = orphan_grace_s
        self._orphan_ends_at = math.inf
        self._keys = request.sorted_keys
        self._outer: Hold | None = None
        # The owner of the lock through which the call was made.
        self._given_owner: Owner | None = None
        # The holds of that lock, and of those that it was taken through. Only these can be entered again.
        self._enclosing: dict[bytes, Hold] = {}
        # The first unfinished hold of each key, among all calls that are related by such nesting.
        self._family: dict[bytes, Hold] = {}
        self._timer: Timer | None = None
        self._deadline = 0.0
        self._loss: tuple[Hold, str] | None = None
        self.was_granted = False
        self.waited_s = 0.0
        self._created_at = driver.now()
        self._is_ended = False
        self._unfinished_count = 0
        self._on_settled: Callback | None = None
        self._on_finished: list[Callback] = []

    @property
    def keys(self) -> list[LockKey]:
        """The keys that it holds or is to hold, in the order of the call."""
        return [self.holds[0].key] if self.request.is_any and self.holds else self.request.keys

    def start(self, outer: Acquisition | None, on_settled: Callback) -> None:
        """Calls `on_settled` when all locks are held, or `error` is set. `end` has to follow in any case."""
        self._on_settled = on_settled
        if self.scope.is_closed or self._is_ended:
            self.interrupt("the locks are closed")
            return
        self._outer = outer.holds[-1] if outer and outer.is_held else None
        self._deadline = self.driver.now() + self.request.wait_s
        self.driver.acquisitions.add(self)
        self._start_next_hold()

    def start_through(self, parent: Acquisition, on_settled: Callback) -> None:
        """Like `start`, for a call that is made through a held lock."""
        first = parent.find_hold(parent.keys[0].stored)
        loss = parent.find_loss()
        if loss or parent.is_leaving:
            self._on_settled = on_settled
            self.on_refusal(first, loss or LockLostError(f"the lock {first.key} is lost: it was released"))
            return
        self._given_owner = first.owner
        self._enclosing = parent._enclosing | {hold.key.stored: hold for hold in parent.holds}
        self._family = parent._family
        self.start(None, on_settled)

    def find_hold(self, key: bytes) -> Hold:
        return next(hold for hold in self.holds if hold.key.stored == key)

    def end(self, on_finished: Callback | None = None) -> None:
        """Leaves the queue, or gives up the locks."""
        self._is_ended = True
        self.is_held = False
        self._settle(LockCancelledError("the wait was abandoned"))
        self._on_finished += [on_finished] if on_finished else []
        self._cancel_timer()
        for hold in reversed(self.holds):
            hold.leave(self)
        self._report_finish()

    def post_end(self) -> None:
        self.is_leaving = True
        self.driver.post(self.end)

    def interrupt(self, reason: str) -> None:
        """Ends the wait, or tells the holder that its lock is lost."""
        if self.is_held:
            self.on_loss(self.holds[0], reason)
        else:
            self._settle(LockCancelledError(reason))
            self.end()

    def find_loss(self) -> LockLostError | None:
        for hold in self.holds:
            hold.check_lease()
        if not self._loss:
            return None
        hold, reason = self._loss
        error = LockLostError(f"the lock {hold.key} is lost: {reason}")
        error.key = hold.key.given
        return error

    def was_cut_short(self) -> bool:
        """Whether the holder was cancelled after it had spent most of its time waiting."""
        return self.is_cancelled and self.driver.now() - self._created_at < 2 * self.waited_s

    def on_grant(self) -> None:
        if len(self.holds) < len(self._keys):
            self._outer = self.holds[-1]
            self._start_next_hold()
        elif loss := self.find_loss():
            self._settle(loss)
        else:
            self.waited_s = self.driver.now() - self._created_at
            self.is_held = self.was_granted = True
            for hold in self.holds:
                hold.start_max_hold()
            self._settle(None)

    def on_refusal(self, hold: Hold, error: LockError) -> None:
        error.key = hold.key.given
        self._settle(error)

    def on_loss(self, hold: Hold, reason: str) -> None:
        if self._loss or (self._is_ended and not self.was_granted):
            return
        self._loss = (hold, reason)
        for listener in self.loss_listeners:
            listener()
        logger.warning("the lock %s is lost: %s", hold.key, reason)

    def on_finish(self) -> None:
        self._unfinished_count -= 1
        for hold in self.holds:
            if hold.is_finished and self._family.get(hold.key.stored) is hold:
                del self._family[hold.key.stored]
        self._report_finish()

    def end_if_orphaned(self) -> None:
        if self.handle() is not None:
            return
        if self._orphan_ends_at == math.inf:
            self._orphan_ends_at = self.driver.now() + self._orphan_grace_s
            message = f"the lock {self.holds[0].key} was dropped without a release, and ends in {self._orphan_grace_s} s"
            logger.warning("%s", message)
            # That is a mistake in the program, which has to show without logging too. A filter can make the warning an exception.
            if self._orphan_grace_s:
                with contextlib.suppress(RuntimeWarning):
                    warnings.warn(message, RuntimeWarning, stacklevel=1)
        if self.driver.now() >= self._orphan_ends_at:
            self.interrupt("it was dropped without a release")
            self.end()

    def _start_next_hold(self) -> None:
        key = self._keys[len(self.holds)]
        if (hold := self._enclosing.get(key.stored)) and hold.state == "held":
            self._enter_again(hold)
        elif (hold := self._family.get(key.stored)) and self.request.is_exclusive:
            self._await_finish(hold)
        else:
            self._add_hold(key)

    def _add_hold(self, key: LockKey) -> None:
        sessions = Sessions.find(self.driver, self.scope.client, self.request.is_ephemeral)
        hold = Hold(sessions, self, self.request, key, self._choose_owner(key), self._deadline)
        if not self.request.is_any:
            self._family.setdefault(key.stored, hold)
        self._outer = None
        self._unfinished_count += 1
        self.holds.append(hold)
        hold.wake()

    def _choose_owner(self, key: LockKey) -> Owner:
        if self._given_owner and self._given_owner.can_take(key.stored):
            return self._given_owner
        outer = self._outer
        return outer.owner if outer and outer.owner.can_nest(outer.key.stored, key.stored) else Owner(self.scope.name)

    def _enter_again(self, hold: Hold) -> None:
        if not hold.request.covers(self.request):
            self.on_refusal(hold, DeadlockError(f"the owner of the lock {hold.key} already holds it in another mode"))
        else:
            self._unfinished_count += 1
            self.holds.append(hold)
            hold.join(self)
            self.on_grant()

    def _await_finish(self, hold: Hold) -> None:
        """Takes turns with another call of the family. Waiting on the server would need another owner, which would hide deadlocks."""

        def go_on() -> None:
            self._cancel_timer()
            if self._on_settled:
                self._start_next_hold()

        def time_out() -> None:
            hold.on_finished.remove(go_on)
            self.on_refusal(hold, LockTimeoutError(f"the lock {hold.key} was not free within {self.request.wait_s} s"))

        hold.on_finished.append(go_on)
        if self._deadline < math.inf:
            self._timer = self.driver.call_at(self._deadline, time_out)

    def _cancel_timer(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _settle(self, error: LockError | None) -> None:
        on_settled, self._on_settled = self._on_settled, None
        if on_settled:
            if error and error.key is None:
                error.key = self.request.keys[0].given
            self.error = error
            on_settled()

    def _report_finish(self) -> None:
        if self._is_ended and not self._unfinished_count:
            self.driver.acquisitions.discard(self)
            while self._on_finished:
                self._on_finished.pop()()


def end_all(acquisitions: list[Acquisition], reason: str, on_finished: Callback) -> None:
    """Interrupts and ends the acquisitions, and calls `on_finished` after the last release."""
    left = len(acquisitions) + 1

    def count_down() -> None:
        nonlocal left
        left -= 1
        if not left:
            on_finished()

    for acquisition in acquisitions:
        acquisition.interrupt(reason)
        acquisition.end(count_down)
    count_down()


def close_scope(driver: Driver, scope: Scope, on_finished: Callback) -> None:
    """Held locks are reported as lost, but stay held until their holders end them."""
    acquisitions = [acquisition for acquisition in driver.acquisitions if acquisition.scope is scope]
    for is_ephemeral in (False, True):
        Session.find(driver, scope.client, is_ephemeral).close()
    held = [acquisition for acquisition in acquisitions if acquisition.is_held]
    for acquisition in held:
        acquisition.interrupt("the locks are closed")
    end_all([acquisition for acquisition in acquisitions if not acquisition.is_held], "the locks are closed", on_finished)
