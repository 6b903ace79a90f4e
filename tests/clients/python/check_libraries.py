"""Runs the scenarios of lock_libraries/scenarios/ for the libraries of lock_libraries/libraries.toml.

A free lock is kept for a poller only until it is overdue, so a stall of the machine can change the order. It can also look like a delayed
call. A scenario that fails during a measured stall is therefore repeated, and so is a control on Redis, which does not involve Lockgate.
Each repeat is printed. Any other failure is final.
"""

import argparse
import asyncio
import contextlib
import functools
import sys
import time
from pathlib import Path

from lock_libraries import scenarios, table
from lock_libraries.deployment import Deployment, add_port_arguments
from lock_libraries.driver import RUST_DRIVER, DriverError, Drivers
from lock_libraries.lock import LONG_LEASE_MS, TooManyHolders
from lock_libraries.stalls import Stalls
from lock_libraries.trial import Failure, Trial
from redis import ResponseError

SCENARIOS_AT_ONCE = 12
STALL_S = 0.05
MAX_RUNS = 5
CONTROL_TIMEOUT_S = 10


class FinalFailure(Exception):
    """A failure that no stall explains."""


def harmful_stall_s(library):
    """A probe sees only the part of a stall that comes after its start."""
    return library.short_timeout_ms / 1000 / 2 or STALL_S


async def run_once(scenario, trial, timeout_s):
    async with trial:
        try:
            async with asyncio.timeout(timeout_s):
                await scenario.run(trial)
        except TimeoutError:
            message = " ".join([f"timed out waiting for {trial.step} ({await trial.describe()})", *trial.errors()])
            # On Redis, a library can miss the message that comes between its refusal and its sleep. After a call has timed out,
            # rueidislock can sleep although the lock is free.
            is_library_race = not trial.nodes or trial.library.short_timeout_ms
            raise (Failure if is_library_race else FinalFailure)(message) from None
        except (DriverError, ResponseError) as error:
            raise Failure(f"{error} (while waiting for {trial.step})") from None


class Checker:
    def __init__(self, drivers, deployment, stalls, options, at_once):
        self._drivers = drivers
        self._deployment = deployment
        self._stalls = stalls
        self._options = options
        self._slots = asyncio.Semaphore(at_once)
        # The waiters in BLPOP can only be counted for the whole server, so the scenarios of those libraries take turns.
        self._blpop_turn = asyncio.Lock()

    async def run_stage(self, stage, libraries):
        """Returns whether each run has passed."""
        runs = [
            self._passes(scenario, library, route)
            for scenario in stage
            for library in libraries
            if scenario.applies_to(library)
            for route in ([self._deployment.fair, self._deployment.direct] if scenario.has_control else [self._deployment.fair])
        ]
        return await asyncio.gather(*runs)

    async def _passes(self, scenario, library, route):
        label = f"{library.adapter}, {scenario.run.__name__}{'' if route.nodes else ' on Redis'}"
        async with self._blpop_turn if library.waiters == "blpop" else contextlib.nullcontext(), self._slots:
            for run in range(1, MAX_RUNS + 1):
                started = time.monotonic()
                trial = Trial(library, self._drivers, self._deployment, route)
                try:
                    await run_once(scenario, trial, self._options.timeout if route.nodes else min(self._options.timeout, CONTROL_TIMEOUT_S))
                except (FinalFailure, TooManyHolders) as failure:
                    print(f"FAILED {label} on {trial.key}: {failure}")
                    return False
                except Failure as failure:
                    stall_s = await self._stalls.longest_s(started)
                    is_final = (route.nodes and stall_s < harmful_stall_s(library)) or run == MAX_RUNS
                    print(f"{'FAILED' if is_final else 'repeating'} {label} on {trial.key}: {failure} (longest stall: {1000 * stall_s:.0f} ms)")
                    if is_final:
                        return False
                else:
                    if self._options.verbose:
                        print(f"ok {label} ({time.monotonic() - started:.1f} s)")
                    return True


async def open_probes(libraries, drivers, deployment):
    """Reads that pass through each node, and through each driver."""
    probes = [functools.partial(node.client.exists, "probe") for node in deployment.nodes]
    for library in {library.driver: library for library in libraries}.values():
        contender = await drivers.open(library.driver, library.adapter, deployment.direct_port, "probe", LONG_LEASE_MS)
        probes.append(contender.time_get_s)
    return probes


async def check(libraries, stages, options):
    deployment = Deployment(options)
    results = []
    async with Drivers(options.rust_driver) as drivers, asyncio.TaskGroup() as tasks:
        stalls = Stalls(await open_probes(libraries, drivers, deployment))
        measuring = tasks.create_task(stalls.measure())
        # Concurrent scenarios delay one another by more than a short timeout, so such libraries run last, and alone.
        for is_alone in (False, True):
            checker = Checker(drivers, deployment, stalls, options, 1 if is_alone else SCENARIOS_AT_ONCE)
            for stage in stages:
                results += await checker.run_stage(stage, [library for library in libraries if bool(library.short_timeout_ms) == is_alone])
        measuring.cancel()
    print(f"{sum(results)} of {len(results)} scenarios have passed")
    # No contender waits while it holds a lock, also where many share a connection.
    if deadlocks := sum([await node.deadlocks() for node in deployment.nodes]):
        print(f"FAILED: the nodes have reported {deadlocks} deadlocks")
    return all(results) and not deadlocks


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    add_port_arguments(parser)
    parser.add_argument("--driver", nargs="+", choices=table.LANGUAGES, help="only the libraries of these drivers")
    parser.add_argument("--only", nargs="+", metavar="ADAPTER", help="only these libraries")
    parser.add_argument("--scenario", nargs="+", metavar="NAME", help="only these scenarios, after the warm-up")
    parser.add_argument("--fair-hold", action="store_true", help='the scenarios for nodes whose rule has fair_hold = "250ms"')
    parser.add_argument("--timeout", type=float, default=45, help="seconds for one scenario (default 45)")
    parser.add_argument("--verbose", action="store_true", help="print the scenarios that pass too")
    parser.add_argument("--rust-driver", type=Path, default=RUST_DRIVER)
    options = parser.parse_args()

    libraries = [library for library in table.load() if not options.driver or library.driver in options.driver]
    libraries = [library for library in libraries if not options.only or library.adapter in options.only]
    if unknown := set(options.only or []) - {library.adapter for library in libraries}:
        parser.error(f"no such library: {', '.join(sorted(unknown))}")
    if not libraries:
        parser.error("no library matches")
    stages = scenarios.FAIR_HOLD_STAGES if options.fair_hold else scenarios.DEFAULT_STAGES
    stages = [[scenario for scenario in stage if not options.scenario or scenario.run.__name__ in options.scenario] for stage in stages]
    if not any(stages):
        parser.error("no scenario matches")
    sys.stdout.reconfigure(line_buffering=True)
    return 0 if asyncio.run(check(libraries, [scenarios.WARM_UP, *stages], options)) else 1


sys.exit(main())
