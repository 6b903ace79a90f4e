"""The connections of one client's holds."""

from __future__ import annotations

import itertools
import os
from typing import Any

from ._connection import Connection
from ._driver import Driver, logger

# The pause between attempts to connect, or to repeat a command that could not be served.
RETRY_S = 0.1
_CONNECTIONS_MAX = 32
# A session ends with its last connection, and the next one must not begin with the same node.
_session_numbers = itertools.count()


def identify(client: Any) -> int:
    """Clients that share a pool have the same settings."""
    return id(getattr(client, "connection_pool", client))


class Session:
    """All holds share one connection, which opens on demand. There are more only while replies are overdue."""

    def __init__(self, driver: Driver, client: Any, key: tuple[int, bool]) -> None:
        self.driver = driver
        self.has_one_upstream: bool | None = None
        self._client = client
        self._key = key
        # Starting from the process ID spreads processes over the nodes.
        self._turns = itertools.count(os.getpid() + next(_session_numbers))
        self._connections: list[Connection] = []
        self._reserved: set[Connection] = set()
        self._last_failed: Connection | None = None
        self._is_interrupted = False
        self._hold_count = 0
        self._closes_when_idle = False

    @classmethod
    def find(cls, driver: Driver, client: Any, is_ephemeral: bool) -> Session:
        """Ephemeral holds end with their connection, so other holds must give no reason to close it."""
        key = (identify(client), is_ephemeral)
        return driver.sessions.get(key) or driver.sessions.setdefault(key, cls(driver, client, key))

    def choose_connection(self, is_isolated: bool) -> Connection:
        """With `is_isolated`, one that no other hold uses. It may not be ready yet, or have just failed."""
        now = self.driver.now()
        is_full = len(self._connections) >= _CONNECTIONS_MAX
        for connection in self._connections:
            is_reserved = connection in self._reserved
            is_suitable = is_full or (is_reserved and not connection.listeners if is_isolated else not is_reserved)
            if is_suitable and now < connection.stalls_at():
                return connection
        if is_full:
            return self._connections[0]
        if self._last_failed and now < self._last_failed.opened_at + RETRY_S:
            return self._last_failed
        self._connections.append(Connection(self.driver, self, self._client, next(self._turns)))
        if is_isolated:
            self._reserved.add(self._connections[-1])
        return self._connections[-1]

    def add_hold(self) -> None:
        self._hold_count += 1

    def remove_hold(self) -> None:
        self._hold_count -= 1
        self._close_if_idle()

    def disconnect(self) -> None:
        for connection in self._connections.copy():
            connection.close()

    def close(self) -> None:
        """Closes the connections as soon as they have no hold."""
        self._closes_when_idle = True
        self._close_if_idle()

    def on_ready(self) -> None:
        if self._is_interrupted:
            logger.info("reconnected to Lockgate")
        self._is_interrupted = False

    def on_close(self, connection: Connection) -> None:
        self._connections.remove(connection)
        self._reserved.discard(connection)
        if connection.listeners:
            self._last_failed = connection
            if not self._is_interrupted:
                logger.warning("%s", connection.failure)
            self._is_interrupted = True
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._hold_count:
            return
        if self._closes_when_idle:
            self.disconnect()
        if not self._connections and self.driver.sessions.get(self._key) is self:
            del self.driver.sessions[self._key]
