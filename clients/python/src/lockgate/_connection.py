"""The protocol of one connection, from its handshake to its end."""

import math
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from . import _resp
from ._driver import Driver
from ._errors import LockError, from_client, from_reply, refuse_server
from ._resp import Command, ErrorReply, to_map

# A connection that owes a reply for this long is closed, because its node may be frozen or cut off.
SILENCE_LIMIT_S = 4
# Replies come in order, so a command for a master that hangs delays all later ones. After this long, others use another connection.
STALL_S = 0.3
_IDLE_LIMIT_S = 10
# A program that makes a client for each request would otherwise keep a connection for each.
_IDLE_CONNECTIONS_MAX = 8
# The key in the name of a listener that waits for any of several locks. No lock can have it.
ANY_KEY = b"lockgate:any"
_POLL = _resp.encode((b"LOCK.POLL", b"WAIT", b"1000"))


class Outcome(NamedTuple):
    """An entry of a `LOCK.POLL` reply."""

    event: bytes
    key: bytes
    fence: int | None
    ttl_ms: int | None
    reason: str
    polled_at: float
    """When the poll was sent. The outcome was delivered after that."""


class Listener(Protocol):
    @property
    def name(self) -> tuple[bytes, bytes]:
        """Its key and its owner."""

    def on_outcome(self, outcome: Outcome) -> None: ...

    def wake(self) -> None:
        """The connection has become ready, or has ended."""


class Observer(Protocol):
    def on_ready(self) -> None: ...

    def on_replies(self) -> None: ...

    def on_close(self, connection: Connection) -> None: ...


class Connection:
    """Pipelines the commands of its listeners, and polls for their outcomes."""

    def __init__(self, driver: Driver, observer: Observer, client: Any, turn: int) -> None:
        self.is_ready = False
        self.failure: LockError | None = None
        # It was closed to free the commands behind one that hangs.
        self.was_cut = False
        self.opened_at = driver.now()
        self.listeners: dict[tuple[bytes, bytes], Listener] = {}
        self._driver = driver
        self._observer = observer
        self._watchers: set[Listener] = set()
        self._reply_handlers: deque[Callable[[Any], object]] = deque()
        self._input = b""
        # A hold has chosen the connection, and is about to send a command.
        self._is_claimed = False
        self._polled_at: float | None = None
        self._quiet_since = self.opened_at
        # Counted in ticks, so that a blocked event loop is not taken for a silent node.
        self._silent_seconds = 0
        self._idle_seconds = 0
        self._tick = driver.call_at(self.opened_at + 1, self._on_tick)
        self._transport = driver.open(self, client, turn)

    def attach(self, listener: Listener) -> None:
        self.listeners[listener.name] = listener
        self._is_claimed = True
        self._idle_seconds = 0
        self._driver.idle_connections.pop(self, None)

    def detach(self, listener: Listener) -> None:
        del self.listeners[listener.name]
        self._watchers.discard(listener)
        self._is_claimed = False
        if self.listeners or self.failure:
            return
        idle = self._driver.idle_connections
        idle[self] = None
        if len(idle) > _IDLE_CONNECTIONS_MAX:
            next(iter(idle)).close()

    def watch(self, listener: Listener) -> None:
        """Polls for outcomes for as long as `listener` is attached."""
        self._watchers.add(listener)
        self._poll()

    def send(self, command: Command, on_reply: Callable[[Any], object]) -> None:
        """`on_reply` is called unless the connection ends first."""
        self._is_claimed &= not self.is_ready
        if not self.has_commands():
            self._quiet_since = self._driver.now()
        self._reply_handlers.append(on_reply)
        self._transport.write(_resp.encode(command))

    def has_commands(self) -> bool:
        """Whether a command other than the poll is unanswered."""
        return len(self._reply_handlers) > (self._polled_at is not None)

    def count_load(self) -> int:
        """How many commands a new one would have to wait for."""
        return len(self._reply_handlers) - (self._polled_at is not None) + self._is_claimed

    def stalls_at(self) -> float:
        return self._quiet_since + STALL_S if self.is_ready and self.has_commands() else math.inf

    def on_connect(self) -> None:
        self.send((b"LOCK.POLL",), self._on_first_poll)

    def on_data(self, data: bytes) -> None:
        self._silent_seconds = 0
        self._quiet_since = self._driver.now()
        data, start = self._input + data, 0
        while start < len(data) and not self.failure:
            try:
                reply, start = _resp.parse(data, start)
            except _resp.IncompleteError:
                break
            except (ConnectionError, ValueError) as error:
                self.close(ConnectionError(error))
                break
            if self._reply_handlers:
                self._reply_handlers.popleft()(reply)
            else:
                self.close(ConnectionError(f"the server has said {reply!r}"))
        self._input = data[start:]
        self._observer.on_replies()

    def close(self, cause: BaseException | None = None) -> None:
        if self.failure:
            return
        self.failure = from_client(cause or ConnectionError("it was closed"))
        self._tick.cancel()
        self._transport.close()
        self._driver.idle_connections.pop(self, None)
        self._observer.on_close(self)
        self._wake_listeners()

    def _wake_listeners(self) -> None:
        for listener in list(self.listeners.values()):
            listener.wake()

    def _on_tick(self) -> None:
        self._silent_seconds += bool(self._reply_handlers) or not self.is_ready
        self._idle_seconds += not self.listeners
        if self._silent_seconds > SILENCE_LIMIT_S:
            self.close(TimeoutError(f"no reply for {SILENCE_LIMIT_S} s"))
        elif self._idle_seconds >= _IDLE_LIMIT_S:
            self.close()
        else:
            self._tick = self._driver.call_at(self._driver.now() + 1, self._on_tick)

    def _on_first_poll(self, reply: Any) -> None:
        if not isinstance(reply, ErrorReply):
            self.is_ready = True
            self._observer.on_ready()
            self._wake_listeners()
        elif reply.lower().startswith("err unknown"):
            self.close(refuse_server())
        else:
            self.close(ConnectionError(reply) if reply.startswith("ERR max number of clients") else from_reply(reply))

    def _poll(self) -> None:
        if self._watchers and self._polled_at is None and not self.failure:
            self._polled_at = self._driver.now()
            self._reply_handlers.append(self._on_outcomes)
            self._transport.write(_POLL)

    def _on_outcomes(self, reply: Any) -> None:
        polled_at, self._polled_at = self._polled_at or 0, None
        if isinstance(reply, ErrorReply):
            self.close(ConnectionError(reply))
            return
        for entry in map(to_map, reply or []):
            if listener := self.listeners.get((entry[b"key"], entry[b"owner"])) or self.listeners.get((ANY_KEY, entry[b"owner"])):
                reason = (entry[b"reason"] or b"").decode(errors="replace")
                listener.on_outcome(Outcome(entry[b"event"], entry[b"key"], entry[b"fence"], entry[b"ttl"], reason, polled_at))
        self._poll()
