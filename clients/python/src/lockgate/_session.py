"""The connections of one client's holds."""

import itertools
import os
from typing import Any, NamedTuple

from ._connection import Connection, Listener
from ._driver import Driver, logger
from ._local_queues import LocalQueues

# The pause between attempts to connect, or to repeat a command that could not be served.
RETRY_S = 0.1
_CONNECTIONS_MAX = 64
# The commands for a master that hangs can occupy all of those.
_URGENT_CONNECTIONS_MAX = 128
# An ephemeral request waits behind no other, because its connection cannot be cut. With this many under way, further ones take turns.
_EPHEMERAL_REQUESTS_MAX = 8
# For this long after a stall, each command gets a connection on which no other is unanswered.
_ISOLATION_S = 6
# A session ends with its last connection, and the next one must not begin with the same node.
_session_numbers = itertools.count()


def identify(client: Any) -> int:
    """Clients that share a pool have the same settings."""
    return id(getattr(client, "connection_pool", client))


class Session:
    """All holds share one connection, which opens on demand. There are more only while replies are overdue, or for ephemeral holds."""

    def __init__(self, driver: Driver, client: Any, key: tuple[int, bool]) -> None:
        self.driver = driver
        self.client = client
        self._key = key
        _, self.is_ephemeral = key
        # Starting from the process ID spreads processes over the nodes.
        self._turns = itertools.count(os.getpid() + next(_session_numbers))
        self._connections: list[Connection] = []
        # The holds that wait while it is busy, oldest first.
        self.queue: dict[Listener, None] = {}
        self.local_queues: LocalQueues[Any] = LocalQueues()
        self._isolates_until = 0.0
        self._last_failed: Connection | None = None
        self._is_interrupted = False
        self._hold_count = 0
        self._closes_when_idle = False

    @classmethod
    def find(cls, driver: Driver, client: Any, is_ephemeral: bool) -> Session:
        """Ephemeral holds end with their connection, so other holds must give no reason to close it."""
        key = (identify(client), is_ephemeral)
        return driver.sessions.get(key) or driver.sessions.setdefault(key, cls(driver, client, key))

    def is_busy(self) -> bool:
        return self.is_ephemeral and len(self._connections) >= _EPHEMERAL_REQUESTS_MAX and all(map(Connection.count_load, self._connections))

    def choose_connection(self, preferred: Connection | None, is_urgent: bool) -> Connection:
        """It may not be ready yet, or have just failed. `preferred` is taken if it is as good as any."""
        now = self.driver.now()
        flowing = [connection for connection in self._connections if now < connection.stalls_at()]
        if len(flowing) < len(self._connections):
            self._isolates_until = now + _ISOLATION_S
        is_isolated = self.is_ephemeral or now < self._isolates_until
        suitable = [connection for connection in flowing if not (is_isolated and connection.count_load())]
        if suitable:
            return preferred if preferred and preferred in suitable else suitable[0]
        if len(self._connections) >= (_URGENT_CONNECTIONS_MAX if is_urgent else _CONNECTIONS_MAX):
            return min(flowing or self._connections, key=Connection.count_load)
        if self._last_failed and now < self._last_failed.opened_at + RETRY_S:
            return self._last_failed
        self._connections.append(Connection(self.driver, self, self.client, next(self._turns)))
        return self._connections[-1]

    def cut(self, connection: Connection) -> None:
        """Closes a connection that has stalled. Its holds repeat their commands, each on a connection of its own."""
        self._isolates_until = self.driver.now() + _ISOLATION_S
        connection.was_cut = True
        connection.close(TimeoutError("a reply is overdue, and holds up others"))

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

    def on_replies(self) -> None:
        while self.queue and not self.is_busy():
            listener = next(iter(self.queue))
            del self.queue[listener]
            listener.wake()

    def on_close(self, connection: Connection) -> None:
        self._connections.remove(connection)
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


class Sessions(NamedTuple):
    """Those of one hold. They differ only if it is ephemeral."""

    home: Session
    regular: Session

    @classmethod
    def find(cls, driver: Driver, client: Any, is_ephemeral: bool) -> Sessions:
        regular = Session.find(driver, client, is_ephemeral=False)
        return cls(Session.find(driver, client, is_ephemeral) if is_ephemeral else regular, regular)
