"""The contenders of one lock. Every grant is checked for mutual exclusion."""

import asyncio
import contextlib
import itertools
import math
import time
from dataclasses import dataclass
from typing import Self

from .driver import Contender, DriverError, Drivers
from .table import Library

# No lease of this length ends during a test.
LONG_LEASE_MS = 120_000
# Redisson renews a lock without a lease for as long as its client runs.
WATCHDOG_LEASE_MS = 0
CLOSE_TIMEOUT_S = 5

_numbers = itertools.count()


class TooManyHolders(Exception):
    """Nothing excuses this."""


@dataclass(frozen=True)
class _Terms:
    lease_s: float
    is_reader: bool


class Lock:
    """A lock with a new name. Leaving the context closes its contenders, and raises TooManyHolders if a grant was wrong.

    A contender counts as a holder from the reply that grants it until its release is sent, or its lease can have ended. That lies within
    the time for which it really holds the lock, however slow the machine is. Leases are counted on the system clock, as Redis counts
    them. That clock jumps forward when a suspended machine resumes.
    """

    def __init__(self, library: Library, drivers: Drivers) -> None:
        self.library = library
        self.name = f"{library.adapter}.{next(_numbers)}."
        self.key = library.key.format(self.name)
        self._drivers = drivers
        self._contenders: dict[Contender, _Terms] = {}
        # The earliest end of each holder's lease.
        self._holders: dict[Contender, float] = {}
        self._violation = ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*map(self._close, self._contenders))
        if self._violation:
            raise TooManyHolders(self._violation)

    async def open(self, port: int, lease_ms: int = LONG_LEASE_MS, *, shares_client: bool = False, is_reader: bool = False) -> Contender:
        """With `shares_client`, the contender uses one client with the others of this lock and port that have it."""
        adapter = self.library.read_adapter if is_reader else self.library.adapter
        contender = await self._drivers.open(self.library.driver, adapter, port, self.name, lease_ms, self.name if shares_client else "")
        self._contenders[contender] = _Terms(lease_ms / 1000 or math.inf, is_reader)
        return contender

    async def try_lock(self, contender: Contender) -> bool:
        return await self._ask(contender, "try", "refused")

    async def acquire(self, contender: Contender) -> bool:
        """Waits without a limit. Returns False only after `contender.cancel()`."""
        return await self._ask(contender, "acquire", "cancelled")

    async def wait(self, contender: Contender) -> bool:
        """Waits for as long as the library does by default."""
        if self.library.waiters == "none":
            return await self.try_lock(contender)
        return await self._ask(contender, "wait", "gave-up", "cancelled")

    async def release(self, contender: Contender) -> None:
        self.forget(contender)
        await contender.call("release", "released")

    def forget(self, holder: Contender) -> None:
        """Stops counting a holder, which is about to lose the lock."""
        del self._holders[holder]

    async def _ask(self, contender: Contender, request: str, *failures: str) -> bool:
        asked_at = time.time()
        if await contender.call(request, "granted", *failures) != "granted":
            return False
        self._holders[contender] = asked_at + self._contenders[contender].lease_s
        holders = [self._contenders[holder] for holder, ends_at in self._holders.items() if ends_at > time.time()]
        if len(holders) > self.library.permits and not all(holder.is_reader for holder in holders):
            self._violation = f"{len(holders)} contenders held {self.key} at once"
            raise TooManyHolders(self._violation)
        return True

    async def _close(self, contender: Contender) -> None:
        """A contender that does not end in time is left to its driver."""
        with contextlib.suppress(TimeoutError, DriverError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                is_holder = contender in self._holders
                if contender.is_busy:
                    contender.cancel()
                    is_holder = await contender.next_reply() == "granted"
                if is_holder:
                    await contender.call("release", "released", "error")
                await contender.call("close", "closed")
