"""One key's lock, from its first request until the server has confirmed its release.

A hold is a generator. It yields the time at which it has to go on at the latest, and is resumed by anything that may concern it.
"""

from __future__ import annotations

import contextlib
import math
from typing import Any, Generator, Literal, NamedTuple, Protocol, TypeVar

from ._connection import STALL_S, Connection, Outcome
from ._driver import Timer, logger
from ._errors import LockCancelledError, LockError, LockTimeoutError, UnavailableError, from_client, from_reply
from ._owner import Owner
from ._request import LockKey, Request
from ._resp import Command, ErrorReply, to_map
from ._session import RETRY_S, Session

# A loss is reported after this part of the lease. The rest is for clock drift, and for the work to stop.
_TRUSTED_PART = 0.9
_RENEWAL_INTERVAL_MAX_S = 5
# How long after its wait a call is still retried, so that a single try survives a stale connection.
_RETRY_GRACE_S = 0.5
# A shorter hold costs no poll.
_WATCH_DELAY_S = 0.02
_ORPHAN_CHECK_INTERVAL_S = 1
_WAIT_MAX_S = 86_400

T = TypeVar("T")
Steps = Generator[float, None, T]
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


class Hold:
    """Only `check_lease` and `lose` may be called from outside of the driver."""

    def __init__(self, session: Session, observer: Observer, request: Request, key: LockKey, owner: Owner, deadline: float) -> None:
        self.key = key
        self.owner = owner
        self.name = (key.stored, owner.name)
        self.fence = 0
        self.state: State = "waiting"
        self._session = session
        self._observer = observer
        self._request = request
        self._deadline = deadline
        self._now = session.driver.now
        self._lease = Lease(0, 0)
        self._is_lost = False
        self._connection: Connection | None = None
        # Its last command has stalled, so the next one must neither delay other holds nor be delayed by them.
        self._is_isolated = False
        self._outcome: Outcome | None = None
        self._lost_outcome: Outcome | None = None
        self._has_unanswered_request = False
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
                due = next(self._steps, math.inf)
        finally:
            self._is_running = False
        if self.state == "held" and not self._is_lost:
            due = min(due, self._lease.time_at(_TRUSTED_PART))
        self._timer = self._session.driver.call_at(due, self.wake) if due < math.inf else None

    def end(self) -> None:
        """Leaves the queue, or gives up the lock."""
        if self.state != "ended":
            self.check_lease()
            self.state = "ended"
            self.wake()

    def check_lease(self) -> None:
        """Timers are late while the driver is blocked, so whoever depends on the lease reads the clock."""
        if self.state == "held" and self._now() >= self._lease.time_at(_TRUSTED_PART):
            self.lose("its lease could not be renewed in time")

    def lose(self, reason: str) -> None:
        self._is_lost = True
        self._observer.on_loss(self, reason)

    def on_outcome(self, outcome: Outcome) -> None:
        if outcome.event == b"lost":
            self._lost_outcome = outcome
        else:
            self._outcome = outcome
        self.wake()

    def _run(self) -> Steps[None]:
        self.owner.keys.append(self.key.stored)
        self._session.add_hold()
        try:
            if connection := (yield from self._acquire()):
                self.state = "held"
                self._observer.on_grant()
                yield from self._keep(connection)
        except Exception as error:  # noqa: BLE001 - the caller must not wait for ever
            if self._is("held"):
                self.lose(repr(error))
            self.state = "ended"
            self._observer.on_refusal(self, from_client(error))
        if self.fence or self._has_unanswered_request:
            yield from self._release()
        self.owner.is_retired |= self._has_unanswered_request
        self.owner.keys.remove(self.key.stored)
        if self._connection:
            self._connection.detach(self)
        self._session.remove_hold()
        self._observer.on_finish()

    def _acquire(self) -> Steps[Connection | None]:
        """Returns the connection that has the lock, or None after a cancellation. Asking again is safe, and keeps the position in the queue."""
        while self._is("waiting"):
            asked_at = self._now()
            try:
                connection = yield from self._connect()
                is_granted = self._is("waiting") and (yield from self._ask(connection))
                if not self._is("waiting"):
                    break
                if is_granted:
                    if self._now() >= self._lease.time_at(0.5):
                        raise UnavailableError(f"the lease of {self.key} was half over when its grant arrived")
                    return connection
                # A wait ends early if the server caps it.
                if self._now() >= self._deadline:
                    raise LockTimeoutError(f"the lock {self.key} was not free within {self._request.wait_s} s")
                yield from self._pause(min(asked_at + RETRY_S, self._deadline))
            except UnavailableError:
                if self._now() > self._deadline + _RETRY_GRACE_S:
                    raise
                yield from self._pause(self._now() + RETRY_S)
        return None

    def _ask(self, connection: Connection) -> Steps[bool]:
        """Makes one request, and follows it to its outcome even after a cancellation, because that may be a grant."""
        sent_at = self._now()
        wait_ms = math.ceil(min(self._deadline - sent_at, _WAIT_MAX_S) * 1000)
        wait = (b"WAIT", b"%d" % wait_ms, b"ASYNC") if wait_ms > 0 else ()
        self._outcome = self._lost_outcome = None
        try:
            acquire = (b"LOCK.ACQUIRE", *self.name, *self._request.options, *wait)
            reply, lease = yield from self._call(connection, acquire, self._read_lease())
            if reply is None:
                return False
            if reply:
                self.fence = reply
                yield from self._start_lease(connection, sent_at, lease)
                return True
            outcome = yield from self._await_outcome(connection)
            if outcome.event == b"timeout":
                return False
            if outcome.event == b"cancelled":
                raise LockCancelledError(f"the wait for {self.key} was cancelled")
            if outcome.event == b"failed":
                raise from_reply(outcome.reason)
            self.fence = outcome.fence or 0
            self._lease = Lease(max(sent_at, outcome.polled_at), (outcome.ttl_ms or 0) / 1000)
            if self._lease.time_at(1) - self._now() > self._request.ttl_s * 0.75 or not self._is("waiting"):
                return True
            # The lease may be nearly over, so work starts only on a new one.
            return (yield from self._renew(connection)) or (yield from self._ask(connection))
        except UnavailableError:
            self._has_unanswered_request = True
            raise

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
                    yield from self._call(connection, (b"LOCK.CANCEL", *self.name))
        return self._outcome

    def _keep(self, connection: Connection) -> Steps[None]:
        """Renews the lease until the hold ends. The node does that too, but only a reply tells this process that the lock is still held."""
        yield self._now() + _WATCH_DELAY_S
        has_failed = False
        while self._is("held"):
            connection.watch(self)
            if (lost := self._lost_outcome) and lost.fence in (None, self.fence):
                self.lose(f"the server reports {lost.reason!r}")
            self._check_ephemeral(connection)
            self._observer.end_if_orphaned()
            due = min(self._lease.time_at(1 / 3), self._lease.start + _RENEWAL_INTERVAL_MAX_S)
            if self._is_lost or not self._is("held") or (self._now() < due and not connection.failure and not has_failed):
                yield min(math.inf if self._is_lost else due, self._now() + _ORPHAN_CHECK_INTERVAL_S)
                continue
            try:
                if not self._request.is_ephemeral:
                    connection = yield from self._connect()
                if self._is("held") and not (yield from self._renew(connection)):
                    self.lose("it has expired or was taken away")
                has_failed = False
            except LockError as error:
                if not has_failed:
                    logger.warning("the lock %s could not be renewed, which is tried again: %s", self.key, error)
                has_failed = True
                connection = self._connection or connection
                if not connection.failure or not self._request.is_ephemeral:
                    yield self._now() + RETRY_S

    def _renew(self, connection: Connection) -> Steps[bool]:
        """Starts a new lease, and binds a lock that is not ephemeral to this connection. Returns whether the lock is still held."""
        sent_at = self._now()
        ttl_ms, fence = self._request.ttl_ms, b"%d" % self.fence
        renewal: Command = (b"LOCK.ACQUIRE", *self.name, b"TTL", ttl_ms, b"FENCE", fence, b"KEEPALIVE")
        if self._request.is_ephemeral:
            renewal = (b"LOCK.EXTEND", *self.name, ttl_ms, b"FENCE", fence)
        may_abandon = self._is("held") and not self._request.is_ephemeral and not self._is_isolated
        reply, lease = yield from self._call(connection, renewal, self._read_lease(), may_abandon=may_abandon)
        if reply:
            yield from self._start_lease(connection, sent_at, lease)
        return bool(reply)

    def _read_lease(self) -> Command:
        """The server may have capped the lease. `PTTL` is faster, but gives that of the longest holder, and waits for a master that hangs."""
        if self._request.is_exclusive and self._session.has_one_upstream:
            return (b"PTTL", self.key.stored)
        return (b"LOCK.HOLDERS", self.key.stored, b"OWNER", self.owner.name)

    def _start_lease(self, connection: Connection, sent_at: float, lease: Any) -> Steps[None]:
        """`lease` is the reply to `_read_lease`. The user may lack the permission for `PTTL`."""
        if isinstance(lease, ErrorReply):
            (lease,) = yield from self._call(connection, (b"LOCK.HOLDERS", self.key.stored, b"OWNER", self.owner.name))
        if isinstance(lease, list):
            lease = to_map(lease[0])[b"ttl"] if lease else 0
        self._lease = Lease(sent_at, min(max(lease, 0) / 1000, self._request.ttl_s))

    def _release(self) -> Steps[None]:
        """Retries for one lease, after which the lock has expired unless a node renews it."""
        give_up_at = self._now() + self._request.ttl_s
        # An unanswered request may have got another fence.
        fence = () if self._has_unanswered_request else (b"FENCE", b"%d" % self.fence)
        was_held, own_connection, sent_count = self._lease.length_s > 0, self._connection, 0
        while True:
            try:
                self._check_ephemeral(own_connection)
                connection = yield from self._connect()
                sent_count += 1
                (reply,) = yield from self._call(connection, (b"LOCK.RELEASE", *self.name, *fence))
            except LockError as error:
                self._check_ephemeral(own_connection)
                if not isinstance(error, UnavailableError) or self._now() > give_up_at:
                    if self.fence:
                        logger.warning("the lock %s could not be released, and is left to expire: %s", self.key, error)
                    # The node must not go on renewing the lock. The other holds move to a new connection.
                    self._session.disconnect()
                    self.owner.is_retired = True
                    return
                yield self._now() + RETRY_S
            else:
                if reply != 1 and was_held and sent_count == 1:
                    self.lose("it was no longer held at its release")
                return

    def _check_ephemeral(self, connection: Connection | None) -> None:
        """The end of the connection can show only at the release, if the driver was blocked until then."""
        if self._request.is_ephemeral and connection and connection.failure:
            self.lose(f"it is ephemeral, and {connection.failure}")

    def _connect(self) -> Steps[Connection]:
        """Raises a `LockError` if this attempt fails."""
        if self._connection:
            self._connection.detach(self)
        connection = self._connection = self._session.choose_connection(self._is_isolated)
        connection.attach(self)
        while not connection.is_ready and not connection.failure:
            yield math.inf
        if connection.failure:
            raise from_client(connection.failure)
        return connection

    def _call(self, connection: Connection, *commands: Command, may_abandon: bool = False) -> Steps[list[Any]]:
        """Sends the commands in one write, and raises the error of the first. `may_abandon` is for those that do no harm if they run late."""
        sent_at = self._now()
        replies: list[Any] = []

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) == len(commands):
                self.wake()

        if not connection.failure:
            connection.send(commands, on_reply)
        try:
            while len(replies) < len(commands):
                if connection.failure:
                    raise UnavailableError(str(connection.failure))
                if may_abandon and self._now() >= connection.stalls_at():
                    raise UnavailableError("its reply is overdue")
                yield connection.stalls_at() if may_abandon else math.inf
        finally:
            self._is_isolated = self._now() - sent_at >= STALL_S or (may_abandon and not replies and not connection.failure)
        if isinstance(replies[0], ErrorReply):
            raise from_reply(replies[0])
        return replies

    def _pause(self, until: float) -> Steps[None]:
        while self._is("waiting") and self._now() < until:
            yield until

    def _is(self, state: State) -> bool:
        """The type checker would assume that a comparison of `state` still holds after a `yield`."""
        return self.state == state
