"""One task's lock, from its first request until the server has confirmed its release."""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from typing import Literal, NamedTuple

from ._connection import Connection, Outcome, to_map
from ._errors import (
    LockCancelledError,
    LockError,
    LockTimeoutError,
    UnavailableError,
    from_reply,
)
from ._owner import Owner
from ._request import Request
from ._session import RETRY_S, Session

# A loss is reported after this part of the lease. The rest is for clock drift, and for the block to stop.
_TRUSTED_PART = 0.9
_RENEWAL_INTERVAL_MAX_S = 5
# How long after its wait a call is still retried, so that a single try survives a stale connection.
_RETRY_GRACE_S = 0.5
# How long a task waits for its release before that goes on in the background.
_RELEASE_PATIENCE_S = 2
_WAIT_MAX_S = 86_400

State = Literal["new", "waiting", "held", "ended"]


class Lease(NamedTuple):
    start: float
    """The lease has begun no earlier than this time of `time.monotonic`."""
    length_s: float

    def time_until(self, part: float) -> float:
        return self.start + self.length_s * part - time.monotonic()


class Hold:
    """Only `find_loss`, `lose` and `time_until_loss` may be called outside of the session's event loop."""

    def __init__(self, session: Session, request: Request) -> None:
        self.session = session
        self.request = request
        self.owner = Owner()
        self.fence = 0
        self.state: State = "new"
        self.was_granted = False
        self.on_loss: Callable[[], object] = lambda: None
        self._loss: str | None = None
        self._lease = Lease(0, 0)
        self._outcome: Outcome | None = None
        self._lost_outcome: Outcome | None = None
        self._has_unanswered_request = False
        self._wakeup = asyncio.Event()
        self._grant: asyncio.Future[LockError | None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._loss_timer: asyncio.TimerHandle | None = None

    async def acquire(self, outer: "Hold | None") -> None:
        """Returns when work can start. `end` has to follow in any case."""
        if self.state != "new":
            raise LockCancelledError("the locks are closed")
        if outer and outer.state == "held" and outer.owner.can_nest(outer.request.key, self.request.key):
            self.owner = outer.owner
        self.state = "waiting"
        self.owner.keys.append(self.request.key)
        self.session.add(self.request.key, self.owner.name, self)
        self._grant = asyncio.get_running_loop().create_future()
        # The work is in a task of its own, so that a cancellation of the caller leaves no request half done.
        self._task = asyncio.create_task(self._run())
        if error := await self._grant:
            raise error

    def cancel(self, error: LockError) -> None:
        """Ends the wait, unless the lock is already granted."""
        if self.state in ("new", "waiting"):
            self._enter("ended", error)

    async def end(self) -> None:
        """Leaves the queue, or gives up the lock."""
        self.find_loss()
        self._enter("ended", LockCancelledError("the wait was abandoned"))
        if self._loss_timer:
            self._loss_timer.cancel()
        if self._task:
            await asyncio.wait([self._task], timeout=_RELEASE_PATIENCE_S)

    def find_loss(self) -> str | None:
        """Reads the clock, because timers are late while the event loop is blocked."""
        if self.state == "held" and self.time_until_loss() <= 0:
            self.lose("its lease could not be renewed in time")
        return self._loss

    def lose(self, reason: str) -> str:
        if self._loss is None:
            self._loss = f"the lock '{self.request.name}' is lost: {reason}"
            self.on_loss()
        return self._loss

    def time_until_loss(self) -> float:
        return self._lease.time_until(_TRUSTED_PART)

    def on_outcome(self, outcome: Outcome) -> None:
        if outcome.event == b"lost":
            self._lost_outcome = outcome
        else:
            self._outcome = outcome
        self._wakeup.set()

    def on_disconnect(self) -> None:
        self._wakeup.set()

    def _enter(self, state: State, error: LockError | None = None) -> None:
        self.state = state
        self._wakeup.set()
        if self._grant and not self._grant.done():
            self._grant.set_result(error)

    async def _run(self) -> None:
        try:
            if connection := await self._acquire():
                await self._keep(connection)
        except LockError as error:
            self.cancel(error)
        except asyncio.CancelledError:
            await self._outlast_block()
        if self.fence or self._has_unanswered_request:
            await self._release()
        self.owner.is_retired |= self._has_unanswered_request
        self.owner.keys.remove(self.request.key)
        self.session.remove(self.request.key, self.owner.name)

    async def _outlast_block(self) -> None:
        """`asyncio.run` cancels all tasks at its end. The block's task is among them, and the lock is released once that has stopped."""
        self.session.is_closing = True
        self._has_unanswered_request = True
        self.cancel(LockCancelledError("the event loop is shutting down"))
        deadline = time.monotonic() + _RELEASE_PATIENCE_S
        while self._is("held"):
            if time.monotonic() > deadline:
                self.lose("the event loop is shutting down")
                raise asyncio.CancelledError
            await self._sleep(RETRY_S)

    async def _acquire(self) -> Connection | None:
        """Returns the connection that has the lock, or None after a cancellation. Asking again is safe, and keeps the position in the queue."""
        deadline = time.monotonic() + self.request.wait_s
        while self._is("waiting"):
            try:
                connection = await self.session.connect()
                is_granted = self._is("waiting") and await self._ask(connection, deadline)
                if not self._is("waiting"):
                    break
                if is_granted:
                    if self._lease.time_until(0.5) <= 0:
                        raise UnavailableError(f"the lease of '{self.request.name}' was half over when its grant arrived")
                    self.was_granted = True
                    self._enter("held")
                    self._start_loss_timer()
                    return connection
                # A wait ends early if the server caps it.
                if time.monotonic() >= deadline:
                    raise LockTimeoutError(f"the lock '{self.request.name}' was not free within {self.request.wait_s} s")
            except UnavailableError:
                if time.monotonic() > deadline + _RETRY_GRACE_S:
                    raise
                await self._sleep(RETRY_S)
        return None

    async def _ask(self, connection: Connection, deadline: float) -> bool:
        """Makes one request, and follows it to its outcome even after a cancellation, because that may be a grant."""
        request = self.request
        sent_at = time.monotonic()
        wait_ms = math.ceil(min(deadline - sent_at, _WAIT_MAX_S) * 1000)
        wait = ["WAIT", str(wait_ms), "ASYNC"] if wait_ms > 0 else []
        self._outcome = self._lost_outcome = None
        try:
            reply = await connection.call("LOCK.ACQUIRE", request.key, self.owner.name, *request.options, *wait)
            if reply is None:
                return False
            if reply:
                self.fence = reply
                await self._measure_lease(connection, sent_at)
                return True
            outcome = await self._await_outcome(connection)
            if outcome.event == b"timeout":
                return False
            if outcome.event == b"cancelled":
                raise LockCancelledError(f"the wait for '{request.name}' was cancelled")
            if outcome.event == b"failed":
                raise from_reply(outcome.reason)
            self.fence = outcome.fence or 0
            self._lease = Lease(max(sent_at, outcome.polled_at), (outcome.ttl_ms or 0) / 1000)
            if self._lease.time_until(1) > request.ttl_s * 0.75 or not self._is("waiting"):
                return True
            # The lease may be nearly over, so work starts only on a new one.
            return await self._renew(connection) or await self._ask(connection, deadline)
        except UnavailableError:
            self._has_unanswered_request = True
            raise

    async def _await_outcome(self, connection: Connection) -> Outcome:
        is_cancel_sent = False
        while not self._outcome:
            if connection.failure:
                raise UnavailableError(str(connection.failure))
            if self._is("waiting") or is_cancel_sent:
                await self._sleep()
            else:
                is_cancel_sent = True
                with contextlib.suppress(LockError):
                    await connection.call("LOCK.CANCEL", self.request.key, self.owner.name)
        return self._outcome

    async def _keep(self, connection: Connection) -> None:
        """Renews the lease until the block ends. The node does that too, but only a reply tells this process that the lock is still held."""
        while self._is("held"):
            if (lost := self._lost_outcome) and lost.fence in (None, self.fence):
                self.lose(f"the server reports '{lost.reason}'")
            due_in_s = min(self._lease.time_until(1 / 3), self._lease.start + _RENEWAL_INTERVAL_MAX_S - time.monotonic())
            if self._loss or (due_in_s > 0 and not connection.failure):
                await self._sleep(None if self._loss else due_in_s)
                continue
            try:
                connection = await self.session.connect()
                if self._is("held") and not await self._renew(connection):
                    self.lose("it has expired or was taken away")
                self._start_loss_timer()
            except LockError:
                await self._sleep(RETRY_S)

    async def _renew(self, connection: Connection) -> bool:
        """Starts a new lease, and binds the lock to this connection. Returns whether the lock is still held."""
        sent_at = time.monotonic()
        options = ("TTL", self.request.ttl_ms, "FENCE", self.fence, "KEEPALIVE")
        if await connection.call("LOCK.ACQUIRE", self.request.key, self.owner.name, *options) is None:
            return False
        await self._measure_lease(connection, sent_at)
        return True

    async def _measure_lease(self, connection: Connection, sent_at: float) -> None:
        """Reads the length of a lease that began after `sent_at`, because the server may have capped it."""
        left_ms = 0
        # PTTL is faster, because it involves no other node. On a quorum it would wait for the first server, which can be down.
        if connection.has_one_upstream:
            with contextlib.suppress(LockError):
                left_ms = await connection.call("PTTL", self.request.key)
        if left_ms <= 0:
            holds = await connection.call("LOCK.HOLDERS", self.request.key, "OWNER", self.owner.name)
            left_ms = to_map(holds[0])[b"ttl"] if holds else 0
        self._lease = Lease(sent_at, min(left_ms, self.request.ttl_ms) / 1000)

    async def _release(self) -> None:
        """Retries for one lease, after which the lock has expired unless a node renews it."""
        started_at = time.monotonic()
        # An unanswered request may have got another fence.
        fence = [] if self._has_unanswered_request else ["FENCE", str(self.fence)]
        is_repeat = False
        while True:
            try:
                connection = await self.session.connect()
                reply = await connection.call("LOCK.RELEASE", self.request.key, self.owner.name, *fence)
            except LockError as error:
                limit_s = _RELEASE_PATIENCE_S if self.session.is_closing else self.request.ttl_s
                if not isinstance(error, UnavailableError) or time.monotonic() - started_at > limit_s:
                    # The node must not go on renewing the lock. The other holds move to a new connection.
                    self.session.disconnect()
                    self.owner.is_retired = True
                    return
                is_repeat = True
                await asyncio.sleep(RETRY_S)
            else:
                if reply != 1 and not is_repeat:
                    self.lose("it was no longer held at its release")
                return

    def _start_loss_timer(self) -> None:
        if self._loss_timer:
            self._loss_timer.cancel()
        if self._is("held") and not self.find_loss():
            self._loss_timer = asyncio.get_running_loop().call_later(self.time_until_loss(), self._start_loss_timer)

    def _is(self, state: State) -> bool:
        """The type checker would assume that a comparison of `state` still holds after an `await`."""
        return self.state == state

    async def _sleep(self, seconds: float | None = None) -> None:
        """Ends early at an outcome, a disconnect or a change of the state."""
        self._wakeup.clear()
        timer = None if seconds is None else asyncio.get_running_loop().call_later(seconds, self._wakeup.set)
        await self._wakeup.wait()
        if timer:
            timer.cancel()
