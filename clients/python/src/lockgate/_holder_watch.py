"""Notices at once that a lock has changed hands. The node reports that by itself only for a lock that it renews."""

import itertools
import os
from typing import Any

from ._connection import Connection, Outcome
from ._driver import Callback, Driver, Timer
from ._errors import UnavailableError, from_reply
from ._resp import ErrorReply

# It is below the silence limit.
_WAIT_MS = b"2000"
_INTERVAL_MIN_S = 0.5


class HolderWatch:
    """`LOCK.OBSERVE` blocks its connection, so the watch has its own. Renewals find every loss too, so its failures are not reported."""

    def __init__(self, driver: Driver, client: Any, key: bytes, fence: int, on_change: Callback) -> None:
        self.name = (key, b"")
        self._driver = driver
        self._client = client
        self._command = (b"LOCK.OBSERVE", key, b"%d" % fence, b"WAIT", _WAIT_MS)
        self._on_change = on_change
        self._turns = itertools.count(os.getpid())
        self._connection: Connection | None = None
        self._timer: Timer | None = None
        self._asked_at = 0.0
        self._is_closed = False
        self._ask()

    def close(self) -> None:
        self._is_closed = True
        if self._timer:
            self._timer.cancel()
        if self._connection:
            self._connection.close()

    def on_ready(self) -> None:
        self._ask()

    def on_close(self, connection: Connection) -> None:
        self._connection = None
        if isinstance(connection.failure, UnavailableError):
            self._ask_again()

    def on_replies(self) -> None:
        """No other command waits for the connection."""

    def on_outcome(self, outcome: Outcome) -> None:
        """The connection has no calls that could have one."""

    def wake(self) -> None:
        """`on_ready` and `on_close` have told the same."""

    def _ask(self) -> None:
        self._asked_at = self._driver.now()
        if self._connection:
            self._connection.send(self._command, self._on_reply)
        else:
            self._connection = Connection(self._driver, self, self._client, next(self._turns))
            # A connection without a listener is closed as idle.
            self._connection.attach(self)

    def _ask_again(self) -> None:
        if self._timer:
            self._timer.cancel()
        if not self._is_closed:
            self._timer = self._driver.call_at(self._asked_at + _INTERVAL_MIN_S, self._ask)

    def _on_reply(self, reply: Any) -> None:
        if isinstance(reply, list):
            self._on_change()
        elif isinstance(reply, ErrorReply) and not isinstance(from_reply(reply), UnavailableError):
            self.close()
        self._ask_again()
