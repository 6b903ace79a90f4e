"""The connection that all holds share."""

import asyncio
import itertools
import os
import time
from collections.abc import Callable

from ._connection import Connection, Listener, Outcome
from ._errors import from_client
from ._transports import Transport

# The pause between attempts to connect, or to repeat a command that could not be served.
RETRY_S = 0.1
_IDLE_S = 10


class Session:
    """Opens the connection on demand, replaces it when it ends, and closes it when it is idle. It belongs to one event loop and process."""

    def __init__(self, create_transport: Callable[[int], Transport]) -> None:
        self.pid = os.getpid()
        self.is_closing = False
        self._create_transport = create_transport
        # Starting from the process ID spreads processes over the nodes.
        self._turns = itertools.count(self.pid)
        self._listeners: dict[tuple[bytes, bytes], Listener] = {}
        self._connection: Connection | None = None
        self._opened_at = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None

    async def connect(self) -> Connection:
        """Raises a `LockError` if this attempt fails."""
        if not self._connection or (self._connection.failure and time.monotonic() - self._opened_at >= RETRY_S):
            self._opened_at = time.monotonic()
            self._connection = Connection(self._create_transport(next(self._turns)), self)
        connection = self._connection
        await connection.is_settled.wait()
        if connection.failure:
            raise from_client(connection.failure)
        return connection

    def add(self, key: bytes, owner: bytes, listener: Listener) -> None:
        if self._idle_timer:
            self._idle_timer.cancel()
        self._listeners[key, owner] = listener

    def remove(self, key: bytes, owner: bytes) -> None:
        del self._listeners[key, owner]
        if self._listeners:
            return
        if self.is_closing:
            self.disconnect()
        else:
            self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_S, self.disconnect)

    def disconnect(self) -> None:
        if self._connection:
            self._connection.close(ConnectionError("it was closed"))

    async def close(self) -> None:
        """Closes the connection now if it is idle, and otherwise after the last hold."""
        self.is_closing = True
        if self._connection and not self._listeners:
            self.disconnect()
            await asyncio.wait(self._connection.tasks)

    def on_outcome(self, outcome: Outcome) -> None:
        if listener := self._listeners.get((outcome.key, outcome.owner)):
            listener.on_outcome(outcome)

    def on_disconnect(self) -> None:
        for listener in self._listeners.values():
            listener.on_disconnect()
