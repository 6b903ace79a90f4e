"""Runs each load for each library on the routes that it compares, and collects the figures."""

import asyncio
import enum
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from lock_libraries import loads, table
from lock_libraries.driver import DriverError, Drivers
from lock_libraries.lock import Lock
from lock_libraries.table import Library
from side_by_side.tell import tell

from . import contention

# A run that takes this long has lost a waiter.
TIMEOUT_S = 60
# A library that waits for longer than this cannot be overloaded in a few seconds.
MAX_OVERLOAD_PATIENCE_MS = 3_000


class Route(enum.Enum):
    REDIS = "Redis"
    NO_RULE = "Lockgate without a rule"
    FAIR = "Lockgate"
    FAIR_HOLD = "Lockgate with fair_hold"


@dataclass(frozen=True)
class Load:
    run: Callable[[Lock, list[int]], Awaitable[contention.Figures]]
    routes: tuple[Route, ...]
    applies_to: Callable[[Library], bool]
    # The machine is almost idle during such a load, so its routes run at the same time.
    mostly_sleeps: bool = False
    # The libraries of one driver share a process and delay one another, which only long waits can hide.
    libraries_per_driver: int = 1


def _is_queued(library: Library) -> bool:
    return library.waiters == "queued"


def _can_be_overloaded(library: Library) -> bool:
    return 0 < library.patience_ms <= MAX_OVERLOAD_PATIENCE_MS


LOADS = {
    "bursts": Load(contention.bursts, (Route.REDIS, Route.FAIR, Route.NO_RULE), lambda library: library.waiters != "none"),
    "overload": Load(contention.overload, (Route.REDIS, Route.FAIR), _can_be_overloaded),
    "short": Load(contention.short_holds, (Route.REDIS, Route.FAIR), _is_queued),
    "long": Load(contention.long_holds, (Route.REDIS, Route.FAIR), _is_queued, mostly_sleeps=True, libraries_per_driver=2),
    "hand-over": Load(contention.hand_over, (Route.REDIS, Route.FAIR, Route.FAIR_HOLD), _is_queued, mostly_sleeps=True),
}


@dataclass
class Comparison:
    library: Library
    # For each load and route, the figures of each round. They are empty for a run that has failed.
    runs: defaultdict[tuple[str, Route], list[contention.Figures]] = field(default_factory=lambda: defaultdict(list))

    def has_run(self, load: str) -> bool:
        return (load, Route.FAIR) in self.runs

    def has_failed(self) -> bool:
        return not all(all(runs) for runs in self.runs.values())


def comparisons(adapters: list[str]) -> list[Comparison]:
    """An empty comparison for each of these libraries, or for all if none is named."""
    libraries = {library.adapter: library for library in table.load()}
    if unknown := set(adapters) - libraries.keys():
        raise ValueError(f"unknown: {', '.join(sorted(unknown))}; there are {', '.join(libraries)}")
    return [Comparison(libraries[adapter]) for adapter in adapters or libraries]


class Rounds:
    def __init__(self, ports: dict[Route, list[int]], at_once: int, rust_driver: Path) -> None:
        self._ports = ports
        self._at_once = at_once
        self._drivers = Drivers(rust_driver)

    async def measure(self, results: list[Comparison], load_names: list[str], rounds: int) -> None:
        """Adds the figures of each round to each comparison."""
        async with self._drivers:
            for result in results:
                await self._warm_up(result.library)
            for number in range(rounds):
                for name in load_names:
                    tell(f"round {number + 1} of {rounds}: {name}")
                    await self._compare_all(name, results, number)

    async def _warm_up(self, library: Library) -> None:
        """The driver loads the library, which stalls its other contenders, and each node learns the library's scripts."""
        for ports in self._ports.values():
            async with Lock(library, self._drivers) as lock:
                await loads.open_tasks(lock, ports, len(ports), shares_client=False)

    async def _compare_all(self, name: str, results: list[Comparison], round_number: int) -> None:
        load = LOADS[name]
        slots = asyncio.Semaphore(self._at_once * load.libraries_per_driver)
        driver_slots = {driver: asyncio.Semaphore(load.libraries_per_driver) for driver in table.LANGUAGES}

        async def compare(result: Comparison) -> None:
            async with driver_slots[result.library.driver], slots:
                if load.mostly_sleeps:
                    await asyncio.gather(*(self._run(name, result, route) for route in load.routes))
                else:
                    for route in reversed(load.routes) if round_number % 2 else load.routes:
                        await self._run(name, result, route)

        await asyncio.gather(*(compare(result) for result in results if load.applies_to(result.library)))

    async def _run(self, name: str, result: Comparison, route: Route) -> None:
        figures: contention.Figures = {}
        try:
            async with Lock(result.library, self._drivers) as lock, asyncio.timeout(TIMEOUT_S):
                figures = await LOADS[name].run(lock, self._ports[route])
        except (TimeoutError, DriverError) as error:
            tell(f"{result.library.adapter}, {name} on {route.value} has failed: {error!r}")
        result.runs[name, route].append(figures)
