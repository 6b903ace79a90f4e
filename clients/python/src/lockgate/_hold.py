"""One key's lock, from its first request until the server has confirmed its release.

A hold is a generator. It yields the time at which it has to go on at the latest, and is resumed by anything that may concern it.
"""

import contextlib
import math
from typing import Literal, NamedTuple, Protocol

from ._connection import ANY_KEY, SILENCE_LIMIT_S, Connection, Outcome
from ._driver import Callback, Timer, logger
from ._errors import LockCancelledError, LockError, LockTimeoutError, UnavailableError, from_client, from_reply, shows_data
from ._holder_watch import HolderWatch
from ._link import LeaseReply, Link, Steps
from ._local_queues import LocalQueues
from ._max_hold import MaxHold
from ._owner import Owner
from ._request import LockKey, Request
from ._resp import Command
from ._session import RETRY_S, Sessions

# A loss is reported after this part of the lease. The rest is for clock drift, and for the work to stop.
_TRUSTED_PART = 0.9
# A lease is renewed after this part. No node renews a leadership, which has to outlast an outage of a third of its lease.
_RENEWAL_PART = 1 / 3
_LEADER_RENEWAL_PART = 1 / 5
_RENEWAL_INTERVAL_MAX_S = 5
# How long after its wait a call is still retried, so that a single try survives a stale connection.
_RETRY_GRACE_S = 0.5
# A shorter hold costs no poll.
_WATCH_DELAY_S = 0.02
_ORPHAN_CHECK_INTERVAL_S = 1
_WAIT_MAX_S = 86_400

State = Literal["waiting", "held", "ended"]


class Lease(NamedTuple):
    start: float
    """The lease has begun no earlier than this."""
    length_s: float

    def time_at(self, part: float) -> float:
        return self.start + self.length_s * part


class Observer(Protocol):
    def on_grant(self) -> None: ...

    def on_refusal(self, hold: Hold, error: LockError) -> None: ...

    def on_loss(self, hold: Hold, reason: str) -> None: ...

    def on_finish(self) -> None: ...

    def end_if_orphaned(self) -> None: ...

    def was_cut_short(self) -> bool: ...


class Hold:
    """Only `check_lease` and `lose` may be called from outside of the driver."""

    def __init__(self, sessions: Sessions, observer: Observer, request: Request, key: LockKey, owner: Owner, deadline: float) -> None:
        # If the call asks for any of several keys, this is the first until one is granted.
        self.key = key
        self.owner = owner
        self.name = (ANY_KEY if request.is_any else key.stored, owner.name)
        self._subject = (key.stored, owner.name)
        self.fence = 0
        self.state: State = "waiting"
        self.is_finished = False
        self.request = request
        self.on_finished: list[Callback] = []
        # More than one if the lock was entered again. The last one stays, so that it learns of a loss at the release.
        self._observers = [observer]
        self._deadline = deadline
        self._driver = sessions.home.driver
        self._now = self._driver.now
        self.started_at = self._now()
        # The node renews a bound lock for the connection of this link.
        self._home = Link(sessions.home, self)
        # A renewal or release that hangs closes its connection, which must not cost other ephemeral locks theirs.
        self._regular = Link(sessions.regular, self) if request.is_ephemeral else self._home
        self._max_hold = MaxHold(request.max_hold_s, request.ttl_s)
        self._local_queues: LocalQueues[Hold] = sessions.regular.local_queues
        self._lease = Lease(0, 0)
        self.loss: str | None = None
        self._outcome: Outcome | None = None
        self._lost_outcome: Outcome | None = None
        self._has_unanswered_request = False
        # The holds that have passed the lock to this one, or have tried to.
        self._predecessors: list[Hold] = []
        self._has_missed_turn = False
        self._needs_renewal = False
        self._watch: HolderWatch | None = None
        self._steps = self._run()
        self._is_running = False
        self._is_woken = False
        self._timer: Timer | None = None

    def wake(self) -> None:
        self._is_woken = True
        if self._is_running:
            return
        if self._timer:
            self._timer.cancel()
        self._is_running = True
        due = math.inf
        try:
            while self._is_woken:
                self._is_woken = False
                self.check_lease()
                if self.state == "held":
                    self._check_ephemeral(self._home.connection)
                due = next(self._steps, math.inf)
        finally:
            self._is_running = False
        if self.state == "held" and not self.loss:
            due = min(due, self._lease.time_at(_TRUSTED_PART), self._max_hold.lost_at)
        self._timer = self._driver.call_at(due, self.wake) if due < math.inf else None

    def is_waiting(self) -> bool:
        return self.state == "waiting"

    def join(self, observer: Observer) -> None:
        self._observers.append(observer)
        if self.loss:
            observer.on_loss(self, self.loss)

    def start_max_hold(self) -> None:
        """Begins to count the maximum hold time, unless an earlier observer has done so."""
        if self._max_hold.is_limited:
            self._max_hold.start(self._now())
            self.wake()

    def leave(self, observer: Observer) -> None:
        """The last observer leaves the queue, or gives up the lock."""
        if self.state == "ended" or observer not in self._observers:
            return
        self.check_lease()
        if len(self._observers) > 1:
            self._observers.remove(observer)
            observer.on_finish()
        else:
            self._has_missed_turn = self.state == "waiting" or observer.was_cut_short()
            self.state = "ended"
            self.wake()

    def check_lease(self) -> None:
        """Timers are late while the driver is blocked, so whoever depends on the lease reads the clock."""
        if self.state != "held":
            return
        if self._now() >= self._max_hold.lost_at:
            self.lose("it has reached its maximum hold time")
        # A forked child does not see its parent's renewals.
        elif self._now() >= self._lease.time_at(_TRUSTED_PART) and not self._driver.is_inherited:
            self.lose("its lease could not be renewed in time")

    def lose(self, reason: str) -> None:
        self.loss = self.loss or reason
        for observer in self._observers.copy():
            observer.on_loss(self, self.loss)

    def on_outcome(self, outcome: Outcome) -> None:
        if outcome.event == b"lost":
            self._lost_outcome = outcome
        else:
            self._outcome = outcome
        self.wake()

    def _run(self) -> Steps[None]:
        self.owner.keys.append(self.key.stored)
        if self.request.is_any:
            # The release may have to name all of the keys, and must not end a nested lock.
            self.owner.retired_keys.update(key.stored for key in self.request.keys)
        try:
            if (yield from self._acquire()):
                self.state = "held"
                self._observers[0].on_grant()
                yield from self._keep()
        except Exception as error:  # noqa: BLE001 - the caller must not wait for ever
            if self._is("held"):
                self.lose(repr(error))
            self.state = "ended"
            self._observers[0].on_refusal(self, from_client(error))
        if self._watch:
            self._watch.close()
        # A transfer must not arrive after the release.
        while self._predecessors and not all(hold.is_finished for hold in self._predecessors):
            yield math.inf
        is_passed_on = self._has_missed_turn and (yield from self._pass_on())
        if not is_passed_on and (self.fence or self._is_fence_in_doubt()):
            yield from self._release()
        if self._has_unanswered_request:
            self.owner.retired_keys.add(self.key.stored)
        self.owner.keys.remove(self.key.stored)
        self._home.close()
        if self._regular is not self._home:
            self._regular.close()
        self.is_finished = True
        self._predecessors.clear()
        for observer in self._observers:
            observer.on_finish()
        callbacks, self.on_finished = self.on_finished, []
        for callback in callbacks:
            callback()

    def _acquire(self) -> Steps[bool]:
        """Returns False after a cancellation. Asking again is safe, and keeps the position in the queue."""
        while self._is("waiting"):
            asked_at = self._now()
            try:
                connection = yield from self._home.connect()
                is_granted = self._is("waiting") and (yield from self._ask(connection))
                if not self._is("waiting"):
                    break
                if is_granted:
                    if self._now() >= self._lease.time_at(0.5):
                        raise UnavailableError(f"the lease of {self.key} was half over when its grant arrived")
                    return True
                # A wait ends early if the server caps it, or does not queue.
                if self._now() >= self._deadline:
                    raise LockTimeoutError(f"{self._describe_busy()} within {self.request.wait_s} s")
                yield from self._pause(min(asked_at + RETRY_S, self._deadline))
            except LockError as error:
                if not self._may_ask_again(error):
                    raise
                yield from self._pause(self._now() + RETRY_S)
        return False

    def _describe_busy(self) -> str:
        if self.request.is_any:
            return f"none of the locks {', '.join(map(str, self.request.keys))} was free"
        return f"the lock {self.key} was not free"

    def _may_ask_again(self, error: LockError) -> bool:
        if isinstance(error, UnavailableError):
            was_cut = self._home.connection and self._home.connection.was_cut
            return self._now() <= self._deadline + (SILENCE_LIMIT_S if was_cut else _RETRY_GRACE_S)
        # The server has capped the wait during a freeze.
        return error.code == "FROZEN" and self._now() < self._deadline

    def _ask(self, connection: Connection) -> Steps[bool]:
        """Makes one request, and follows it to its outcome even after a cancellation, because that may be a grant."""
        sent_at = self._now()
        wait_ms = math.ceil(min(self._deadline - sent_at, _WAIT_MAX_S) * 1000)
        wait = (b"WAIT", b"%d" % wait_ms, b"ASYNC") if wait_ms > 0 else ()
        self._outcome = self._lost_outcome = None
        lease = self.request.to_lease_options(self._max_hold.time_left_s(sent_at))
        try:
            fence, lease_ms, key = yield from self._home.call_for_lease((*self._name_request(), *lease, *self.request.options, *wait))
            if fence is None:
                return False
            if fence:
                self._record_grant(key, fence)
                self._start_lease(sent_at, lease_ms)
                return True
            if not (yield from self._await_grant(connection, sent_at)):
                return False
            if self._lease.time_at(1) - self._now() > min(self.request.ttl_s, self._max_hold.length_s) * 0.75 or not self._is("waiting"):
                return True
            # The lease may be nearly over, so work starts only on a new one.
            return (yield from self._renew(self._home)) or (yield from self._ask(connection))
        except UnavailableError:
            self._has_unanswered_request = True
            raise

    def _name_request(self) -> Command:
        if self.request.is_any:
            return (b"LOCK.ACQUIREANY", *self.request.to_key_list(), self.owner.name)
        return (b"LOCK.ACQUIRE", *self._subject)

    def _record_grant(self, key: bytes | None, fence: int) -> None:
        self.fence = fence
        if self.request.is_any and key is not None:
            self.key = self.request.find_key(key)
            self._subject = (key, self.owner.name)
            # Such a call has an owner of its own.
            self.owner.keys = [key]

    def _await_grant(self, connection: Connection, sent_at: float) -> Steps[bool]:
        self._local_queues.join(self.key.stored, self)
        try:
            outcome = yield from self._await_outcome(connection)
        finally:
            self._local_queues.leave(self.key.stored, self)
        if outcome.event == b"failed":
            raise from_reply(outcome.reason)
        # A request whose connection has closed can run late, and then replaces its repeat.
        if outcome.event == b"cancelled" and outcome.reason not in ("replaced", "off") and self._is("waiting"):
            raise LockCancelledError(f"the wait for {self.key} was cancelled")
        if outcome.event != b"granted":
            return False
        self._record_grant(outcome.key, outcome.fence or 0)
        self._start_lease(max(sent_at, outcome.polled_at), outcome.ttl_ms or 0)
        return True

    def _await_outcome(self, connection: Connection) -> Steps[Outcome]:
        connection.watch(self)
        is_cancel_sent = False
        while not self._outcome:
            if connection.failure:
                raise UnavailableError(str(connection.failure))
            if self._is("waiting") or is_cancel_sent:
                yield math.inf
            else:
                is_cancel_sent = True
                with contextlib.suppress(LockError):
                    yield from self._home.call((b"LOCK.CANCEL", *self._subject))
        return self._outcome

    def _keep(self) -> Steps[None]:
        """Renews the lease until the hold ends. The node does that too for a bound lock, but only a reply tells this process that it is still held."""
        yield self._now() + _WATCH_DELAY_S
        if not self.request.is_bound and self._is("held"):
            self._watch = HolderWatch(self._driver, self._home.session.client, self.key.stored, self.fence, self._renew_at_once)
        renewal_part = _LEADER_RENEWAL_PART if self.request.is_leadership else _RENEWAL_PART
        has_failed = False
        while self._is("held"):
            connection = self._home.connection
            assert connection
            self._look_for_end(connection)
            due = min(self._lease.time_at(renewal_part), self._lease.start + _RENEWAL_INTERVAL_MAX_S)
            if not self._is("held"):
                break
            if self.loss or not (self._now() >= due or self._needs_renewal or connection.failure or has_failed):
                yield min(self._max_hold.ends_at if self.loss else due, self._now() + _ORPHAN_CHECK_INTERVAL_S)
                continue
            self._needs_renewal = False
            try:
                yield from self._connect_for_renewal()
                if self._is("held") and not (yield from self._renew(self._regular)):
                    self.lose("it has expired or was taken away")
                has_failed = False
            except LockError as error:
                if not has_failed:
                    logger.warning("the lock %s could not be renewed, which is tried again: %s", self.key, error)
                has_failed = True
                yield self._now() + RETRY_S

    def _renew_at_once(self) -> None:
        self._needs_renewal = True
        self.wake()

    def _connect_for_renewal(self) -> Steps[None]:
        earlier = self._home.connection
        try:
            yield from self._regular.connect(is_renewal=True)
        finally:
            if self.request.is_bound and self._home.connection is not earlier:
                self._max_hold.leave_connection()

    def _look_for_end(self, connection: Connection) -> None:
        if connection.is_ready:
            connection.watch(self)
        if (lost := self._lost_outcome) and lost.fence in (None, self.fence):
            self.lose(f"the server reports {lost.reason!r}")
        for observer in self._observers.copy():
            observer.end_if_orphaned()
        if self._now() >= self._max_hold.ends_at:
            self.check_lease()
            self.state = "ended"

    def _renew(self, link: Link) -> Steps[bool]:
        """Starts a new lease, and moves a bound lock that is not ephemeral to the link's connection. Returns whether the lock is still held."""
        sent_at = self._now()
        is_held, lease_ms, _ = yield from self._send_renewal(link)
        if is_held and link is not self._home and (self._max_hold.is_limited or self.request.is_leadership):
            # The node's limit is moved and reported only on the lock's own connection. That is safe to use now that the upstream has answered.
            return (yield from self._renew(self._home))
        if is_held:
            self._start_lease(sent_at, lease_ms)
        return bool(is_held)

    def _send_renewal(self, link: Link) -> Steps[LeaseReply]:
        left_s = self._max_hold.time_left_s(self._now())
        if link is self._home and self.request.is_bound:
            renewal = (b"LOCK.ACQUIRE", *self._subject, *self.request.to_lease_options(left_s))
        else:
            renewal = (b"LOCK.EXTEND", *self._subject, self.request.to_lease_ms(left_s))
        try:
            return (yield from link.call_for_lease((*renewal, b"FENCE", b"%d" % self.fence), may_abandon=self._is("held") and link is self._regular))
        except LockError as error:
            if shows_data(error):
                return LeaseReply(None)
            raise

    def _start_lease(self, start: float, lease_ms: int) -> None:
        self._lease = Lease(start, lease_ms / 1000)
        self._max_hold.confirm(start)

    def _is_fence_in_doubt(self) -> bool:
        """Whether the owner may hold the lock under a fence that no reply has told."""
        return self._has_unanswered_request or bool(self._predecessors)

    def _pass_on(self) -> Steps[bool]:
        """Gives a grant that came too late to a later call, if the lock is overloaded. Returns whether that has ended the hold."""
        # An heir passes nothing on, or the lock might never return to the queue.
        if not self.fence or self._has_unanswered_request or self._predecessors:
            return False
        heir = self._local_queues.choose_heir(self.key.stored, self, self._now())
        if not heir:
            return False
        heir._predecessors.append(self)
        self.on_finished.append(heir.wake)
        try:
            yield from self._regular.connect()
            return bool((yield from self._regular.call((b"LOCK.TRANSFER", *self._subject, heir.owner.name, b"FENCE", b"%d" % self.fence))))
        except LockError:
            return False

    def _release(self) -> Steps[None]:
        """Retries for one lease, after which the lock has expired unless a node renews it."""
        give_up_at = self._now() + self.request.ttl_s
        was_held, own_connection, sent_count = self._lease.length_s > 0, self._home.connection, 0
        while True:
            try:
                self._check_ephemeral(own_connection)
                yield from self._regular.connect()
                sent_count += 1
                reply = yield from self._regular.call(self._name_release())
            except LockError as error:
                self._check_ephemeral(own_connection)
                if shows_data(error):
                    self.lose("it was no longer held at its release")
                    return
                # Giving up closes the connection, and an outage is no reason to cost its other ephemeral locks.
                is_connected = self.request.is_ephemeral and own_connection is not None and not own_connection.failure
                if not isinstance(error, UnavailableError) or (self._now() > give_up_at and not is_connected):
                    if self.fence:
                        logger.warning("the lock %s could not be released, and is left to expire: %s", self.key, error)
                    # The node must not go on renewing the lock. The other holds move to a new connection.
                    if self.request.is_bound and (is_connected or not self.request.is_ephemeral):
                        self._home.session.disconnect()
                    self._has_unanswered_request = True
                    return
                yield self._now() + RETRY_S
            else:
                if reply < 1 and was_held and sent_count == 1:
                    self.lose("it was no longer held at its release")
                return

    def _name_release(self) -> Command:
        if not self._is_fence_in_doubt():
            return (b"LOCK.RELEASE", *self._subject, b"FENCE", b"%d" % self.fence)
        if self.request.is_any:
            return (b"LOCK.RELEASEALL", *self.request.to_key_list(), self.owner.name)
        return (b"LOCK.RELEASE", *self._subject)

    def _check_ephemeral(self, connection: Connection | None) -> None:
        """The end of the connection can show only at the release, if the driver was blocked until then."""
        if self.request.is_ephemeral and connection and connection.failure:
            self.lose(f"it is ephemeral, and {connection.failure}")

    def _pause(self, until: float) -> Steps[None]:
        while self._is("waiting") and self._now() < until:
            yield until

    def _is(self, state: State) -> bool:
        """The type checker would assume that a comparison of `state` still holds after a `yield`."""
        return self.state == state
