"""The commands of one hold on one connection at a time. The methods are generators, as the hold is."""

import math
from collections.abc import Generator
from typing import Any, NamedTuple

from ._connection import STALL_S, Connection, Listener
from ._errors import UnavailableError, from_client, from_reply
from ._resp import Command, ErrorReply
from ._session import Session

type Steps[T] = Generator[float, None, T]

# A process that was paused sees a stall before it has read its socket, so it looks again this much later.
_SECOND_LOOK_S = 0.05


class LeaseReply(NamedTuple):
    number: int | None
    """The reply that the command has without `WITHTTL`."""
    lease_ms: int = 0
    key: bytes | None = None
    """The key that `LOCK.ACQUIREANY` has got."""


class Link:
    def __init__(self, session: Session, listener: Listener) -> None:
        self.session = session
        self.connection: Connection | None = None
        self._listener = listener
        self._was_abandoned = False
        # Its last command that had none before it has got no reply, so its own master may be the one that hangs.
        self._is_slow = False
        session.add_hold()

    def close(self) -> None:
        if self.connection:
            self.connection.detach(self._listener)
        self.session.remove_hold()

    def connect(self, is_renewal: bool = False) -> Steps[Connection]:
        """Raises a `LockError` if this attempt fails."""
        patient_until = self.session.driver.now() + STALL_S
        while self.session.is_busy() and self.session.driver.now() < patient_until:
            self.session.queue[self._listener] = None
            yield patient_until
        self.session.queue.pop(self._listener, None)
        if self.connection:
            self.connection.detach(self._listener)
        preferred, is_urgent = (None, False) if is_renewal else (self.connection, not self._is_slow)
        connection = self.connection = self.session.choose_connection(preferred, is_urgent)
        connection.attach(self._listener)
        while not connection.is_ready and not connection.failure:
            yield math.inf
        if connection.failure:
            raise from_client(connection.failure)
        return connection

    def call(self, command: Command, may_abandon: bool = False) -> Steps[Any]:
        """`may_abandon` is for a command that does no harm if it runs late. Any other gets past one that hangs by closing the connection."""
        connection = self.connection
        assert connection
        replies: list[Any] = []

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            self._listener.wake()

        is_behind = connection.has_commands()
        may_cut = is_behind and not (may_abandon or self._is_slow or self.session.is_ephemeral)
        # A command that is slow by itself gets its time at the second attempt.
        may_abandon &= is_behind or not self._was_abandoned
        if not connection.failure:
            connection.send(command, on_reply)
            self._is_slow |= not is_behind
        cut_at = math.inf
        while not replies:
            if connection.failure:
                raise UnavailableError(str(connection.failure))
            now = self.session.driver.now()
            if now < connection.stalls_at() or not (may_abandon or may_cut):
                cut_at = math.inf
                yield connection.stalls_at() if may_abandon or may_cut else math.inf
            elif may_abandon:
                self._was_abandoned = True
                raise UnavailableError("its reply is overdue")
            elif now < (cut_at := min(cut_at, now + _SECOND_LOOK_S)):
                yield cut_at
            else:
                self.session.cut(connection)
        self._is_slow = False
        if isinstance(replies[0], ErrorReply):
            raise from_reply(replies[0])
        self._was_abandoned = False
        return replies[0]

    def call_for_lease(self, command: Command, may_abandon: bool = False) -> Steps[LeaseReply]:
        """Sends an acquire or `LOCK.EXTEND`, and learns the lease in the same round trip, because the server may have capped it."""
        reply = yield from self.call((*command, b"WITHTTL"), may_abandon=may_abandon)
        if not isinstance(reply, list):
            return LeaseReply(reply)
        *key, number, lease_ms = reply
        return LeaseReply(number, lease_ms, *key)
