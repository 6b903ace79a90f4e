"""Eight contenders for one lock of one library, directly on Redis and through two fair nodes."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from statistics import median

from lock_libraries import table
from lock_libraries.driver import Contender, Drivers
from lock_libraries.table import Library
from side_by_side.tell import tell

CONTENDERS = 8
LEASE_MS = 30_000
SHORT_HOLD_S = 0.005
LONG_HOLD_S = 0.5
# Longer than any library's retry interval, so that every waiter has retried before the first release.
SETTLE_S = 0.6
# A run that takes this long has lost a waiter.
TIMEOUT_S = 120

_numbers = itertools.count()


@dataclass
class LoopSamples:
    longest_wait_s: list[float] = field(default_factory=list)
    # From a release to the next grant to somebody who was waiting then. A releaser that takes the lock again does not count.
    hand_over_s: list[float] = field(default_factory=list)


@dataclass
class Samples:
    """One value per round."""

    drain_s: list[float] = field(default_factory=list)
    drain_hand_over_s: list[float] = field(default_factory=list)
    short_holds: LoopSamples = field(default_factory=LoopSamples)
    long_holds: LoopSamples = field(default_factory=LoopSamples)


@dataclass
class Comparison:
    library: Library
    direct: Samples = field(default_factory=Samples)
    fair: Samples = field(default_factory=Samples)

    def perfect_wait_s(self) -> float:
        """The longest wait with long holds if grants were in order and took no time."""
        return (CONTENDERS - 1) // self.library.permits * LONG_HOLD_S


Load = Callable[[list[Contender], Library, Samples], Awaitable[None]]


def comparisons(adapters: list[str]) -> list[Comparison]:
    """An empty comparison for each of these libraries, or for all if none is named."""
    libraries = {library.adapter: library for library in table.load()}
    if unknown := set(adapters) - libraries.keys():
        raise ValueError(f"unknown: {', '.join(sorted(unknown))}; there are {', '.join(libraries)}")
    return [Comparison(libraries[adapter]) for adapter in adapters or libraries]


async def _drain(contenders: list[Contender], library: Library, samples: Samples) -> None:
    """Everybody takes the lock once. The first release comes when all others are waiting."""
    holders, waiters = contenders[: library.permits], contenders[library.permits :]
    releases: list[float] = []
    grants: list[float] = []

    async def release(contender: Contender) -> None:
        releases.append(time.monotonic())
        await contender.release()

    async def take_once(contender: Contender, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await contender.acquire()
        grants.append(time.monotonic())
        await asyncio.sleep(SHORT_HOLD_S)
        await release(contender)

    for holder in holders:
        await holder.acquire()
    async with asyncio.TaskGroup() as tasks:
        # Arrivals are spread, so that the pollers are not in step.
        for number, waiter in enumerate(waiters):
            tasks.create_task(take_once(waiter, 0.037 * number))
        await asyncio.sleep(0.037 * len(waiters) + SETTLE_S)
        await asyncio.gather(*map(release, holders))
    samples.drain_s.append(releases[-1] - releases[0])
    samples.drain_hand_over_s.append(median(granted - released for released, granted in zip(releases, grants, strict=False)))


async def _contend(contenders: list[Contender], hold_s: float, duration_s: float, samples: LoopSamples) -> None:
    """Everybody asks again right after its release, until the time is up. Those that wait by then still get their turn."""
    ends = time.monotonic() + duration_s
    # When each acquire was asked for and granted, in grant order.
    waits: list[tuple[float, float]] = []
    releases: list[float] = []

    async def contend(contender: Contender) -> None:
        while (asked := time.monotonic()) < ends:
            await contender.acquire()
            waits.append((asked, time.monotonic()))
            await asyncio.sleep(hold_s)
            releases.append(time.monotonic())
            await contender.release()

    await asyncio.gather(*map(contend, contenders))
    samples.longest_wait_s.append(max(granted - asked for asked, granted in waits))
    hand_overs = (next((granted - released for asked, granted in waits if asked < released < granted), None) for released in releases)
    samples.hand_over_s.append(median(time_s for time_s in hand_overs if time_s is not None))


async def _short_holds(contenders: list[Contender], _: Library, samples: Samples) -> None:
    await _contend(contenders, SHORT_HOLD_S, 4, samples.short_holds)


async def _long_holds(contenders: list[Contender], _: Library, samples: Samples) -> None:
    await _contend(contenders, LONG_HOLD_S, 2 * CONTENDERS * LONG_HOLD_S, samples.long_holds)


async def _run(load: Load, drivers: Drivers, library: Library, ports: list[int], samples: Samples) -> None:
    name = f"{library.adapter}.{next(_numbers)}"
    ports = ports[:1] if library.shares_connection else ports
    contenders = [await drivers.open(library.driver, library.adapter, ports[number % len(ports)], name, LEASE_MS) for number in range(CONTENDERS)]
    try:
        async with asyncio.timeout(TIMEOUT_S):
            # Each node learns the library's scripts, and each client loads them.
            for contender in contenders:
                await contender.acquire()
                await contender.release()
            await load(contenders, library, samples)
    except TimeoutError:
        raise TimeoutError(f"{name} did not finish within {TIMEOUT_S} s") from None


async def measure(results: list[Comparison], direct_port: int, node_ports: list[int], rounds: int, at_once: int) -> None:
    """Adds a sample per round to each comparison. Only the libraries that are queued have a longest wait to compare."""
    queued = [result for result in results if result.library.waiters == "queued"]

    async def compare(load: Load, drivers: Drivers, result: Comparison, is_direct_first: bool, slots: asyncio.Semaphore) -> None:
        sides = [([direct_port], result.direct), (node_ports, result.fair)]
        async with slots:
            for ports, samples in sides if is_direct_first else reversed(sides):
                await _run(load, drivers, result.library, ports, samples)

    # With long holds the machine is almost idle, so more libraries can run at once.
    stages: list[tuple[str, Load, list[Comparison], int]] = [
        ("draining", _drain, results, at_once),
        ("short holds", _short_holds, queued, at_once),
        ("long holds", _long_holds, queued, 4 * at_once),
    ]
    for number in range(rounds):
        for title, load, selected, limit in stages:
            tell(f"round {number + 1} of {rounds}: {title}")
            slots = asyncio.Semaphore(limit)
            async with Drivers() as drivers:
                # A driver stalls all its contenders while it imports a library.
                for result in selected:
                    await drivers.open(result.library.driver, result.library.adapter, direct_port, "import", LEASE_MS)
                await asyncio.gather(*(compare(load, drivers, result, number % 2 == 0, slots) for result in selected))
