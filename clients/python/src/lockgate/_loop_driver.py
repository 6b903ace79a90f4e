"""Runs the locks of asyncio's tasks on their own event loop."""

import asyncio
import contextlib
import functools
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

from . import _clients
from ._acquisition import RELEASE_PATIENCE_S, end_all
from ._connection import Connection
from ._driver import Callback, Driver, leave_to_parent_at_fork

_SHUTDOWN_CHECK_INTERVAL_S = 0.01

# By the ID of their loop, which keeps them alive. When a loop is closed with a lock held, the garbage collector thus closes the connection.
_drivers: weakref.WeakValueDictionary[int, LoopDriver] = weakref.WeakValueDictionary()


class _Transport(asyncio.Protocol):
    def __init__(self, driver: LoopDriver, connection: Connection, client: Any, turn: int) -> None:
        self.socket: Any = None
        self._driver = driver
        self._connection = connection
        self._stream: Any = None
        self._is_closed = driver.loop.create_future()
        self._task = driver.loop.create_task(self._run(client, turn))
        driver.tasks.add(self._task)
        self._task.add_done_callback(self._on_task_done)

    def write(self, data: bytes) -> None:
        self._stream.write(data)

    def close(self) -> None:
        _clients.connected.discard(self)
        _resolve(self._is_closed)
        if self._stream:
            self._stream.abort()
        else:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        self._connection.on_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.close(exc or ConnectionError("the server has closed it"))

    async def _run(self, client: Any, turn: int) -> None:
        fork_count = _clients.fork_count
        client_connection = await _clients.connect_async(client, turn)
        try:
            # Some versions of asyncio lose a cancellation that coincides with the end of a timed wait, as in the handshake.
            if self._connection.failure:
                return
            self._stream = client_connection._writer.transport
            self._stream.set_protocol(self)
            self.socket = self._stream.get_extra_info("socket")
            if not _clients.register(self, fork_count):
                self._connection.close(ConnectionError("the process has forked during its handshake"))
                return
            self._connection.on_connect()
            await self._is_closed
        except asyncio.CancelledError:
            await self._driver.outlast_other_tasks()
            raise
        finally:
            if not self._driver.loop.is_closed():
                self._connection.close()
                with contextlib.suppress(Exception):
                    await client_connection.disconnect(nowait=True)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._driver.tasks.discard(task)
        self._connection.close(None if task.cancelled() else task.exception())


class LoopDriver(Driver):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.loop = loop
        self.tasks: set[asyncio.Task[None]] = set()
        self._posted: deque[Callback] = deque()

    @classmethod
    def find(cls) -> LoopDriver:
        loop = asyncio.get_running_loop()
        return _drivers.get(id(loop)) or _drivers.setdefault(id(loop), cls(loop))

    def now(self) -> float:
        return time.monotonic()

    def post(self, callback: Callback) -> None:
        if not self.is_inherited and not self.loop.is_closed():
            self._posted.append(callback)
            (self.loop.call_soon if find_running_loop() is self.loop else self.loop.call_soon_threadsafe)(self._run_posted)

    def run_in_order(self, callback: Callback) -> None:
        """Saves a task of this loop the turn of the loop that `post` takes. No other callback of the driver runs while a task does."""
        self._run_posted()
        callback()

    def _run_posted(self) -> None:
        while self._posted:
            self._posted.popleft()()

    def call_at(self, time_s: float, callback: Callback) -> asyncio.TimerHandle:
        return self.loop.call_later(time_s - time.monotonic(), callback)

    def open(self, connection: Connection, client: Any, turn: int) -> _Transport:
        return _Transport(self, connection, client, turn)

    async def outlast_other_tasks(self) -> None:
        """`asyncio.run` cancels all tasks at its end. The connection stays until they have left their blocks, and then releases what is left."""
        deadline = time.monotonic() + RELEASE_PATIENCE_S
        while self.acquisitions and time.monotonic() < deadline:
            if asyncio.all_tasks() <= self.tasks:
                end_all(list(self.acquisitions), "the event loop is shutting down", lambda: None)
            await asyncio.sleep(_SHUTDOWN_CHECK_INTERVAL_S)


async def run(driver: Driver, operation: Callable[[Callback], object], timeout_s: float | None = None) -> None:
    """Runs `operation` on a driver of any kind, and waits until it has called its argument."""
    loop = asyncio.get_running_loop()
    is_done = loop.create_future()
    if driver.is_inherited:
        return
    if isinstance(driver, LoopDriver) and driver.loop is loop:
        driver.run_in_order(functools.partial(operation, functools.partial(_resolve, is_done)))
    else:
        driver.post(functools.partial(operation, functools.partial(_resolve_from_other_thread, is_done)))
    timer = None if timeout_s is None else loop.call_later(timeout_s, _resolve, is_done)
    try:
        await is_done
    finally:
        if timer:
            timer.cancel()


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _resolve_from_other_thread(future: asyncio.Future[None]) -> None:
    # The loop may have been closed meanwhile.
    with contextlib.suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(_resolve, future)


def find_running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


leave_to_parent_at_fork(_drivers)
