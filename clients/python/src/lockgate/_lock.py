"""What a block gets."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import redis

from ._errors import LockLostError
from ._hold import Hold
from ._request import Argument


class LostEvent(threading.Event):
    """Set, and true, once the lock is lost."""

    def __init__(self, hold: Hold) -> None:
        super().__init__()
        self._hold = hold

    def is_set(self) -> bool:
        return self._hold.find_loss() is not None

    def __bool__(self) -> bool:
        return self.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set() or super().wait(timeout)


class AsyncLostEvent(asyncio.Event):
    """Set, and true, once the lock is lost."""

    def __init__(self, hold: Hold) -> None:
        super().__init__()
        self._hold = hold

    def is_set(self) -> bool:
        return self._hold.find_loss() is not None

    def __bool__(self) -> bool:
        return self.is_set()


class _BaseLock:
    key: bytes
    """The key on the server, with the prefix."""
    owner: str
    fence: int
    """The fencing token, which is greater than that of every earlier holder."""

    def __init__(self, client: Any, hold: Hold, lost: threading.Event | asyncio.Event) -> None:
        self.key = hold.request.key
        self.owner = hold.owner.name.decode()
        self.fence = hold.fence
        self._client = client
        self._hold = hold
        hold.on_loss = lost.set
        if hold.find_loss():
            lost.set()

    @contextlib.contextmanager
    def _raising_on_loss(self) -> Iterator[None]:
        if loss := self._hold.find_loss():
            raise LockLostError(loss)
        try:
            yield
        except redis.ResponseError as error:
            if not str(error).startswith("FENCED "):
                raise
            raise LockLostError(self._hold.lose(str(error))) from None


class Lock(_BaseLock):
    def __init__(self, client: Any, hold: Hold) -> None:
        self.lost = LostEvent(hold)
        super().__init__(client, hold, self.lost)

    def guard(self, name: str, *args: Argument) -> Any:
        """Runs a command, such as `guard("SET", key, value)`, only if the lock is still held. Otherwise it raises `LockLostError`."""
        with self._raising_on_loss():
            return self._client.execute_command("LOCK.GUARD", self.key, self.fence, name, *args)


class AsyncLock(_BaseLock):
    def __init__(self, client: Any, hold: Hold) -> None:
        self.lost = AsyncLostEvent(hold)
        super().__init__(client, hold, self.lost)

    async def guard(self, name: str, *args: Argument) -> Any:
        """Runs a command, such as `guard("SET", key, value)`, only if the lock is still held. Otherwise it raises `LockLostError`."""
        with self._raising_on_loss():
            return await self._client.execute_command("LOCK.GUARD", self.key, self.fence, name, *args)
