"""Runs the scenarios of lock_libraries/scenarios.py for the libraries of lock_libraries/libraries.toml.

Lockgate waits only briefly for a sleeping poller, so a stall of the machine can change the order, or look like a held call. A scenario that
fails is therefore repeated, and each repeat is printed. It fails for good the third time that it fails without a measured stall.
"""

import argparse
import asyncio
import contextlib
import sys
import time
from pathlib import Path

from lock_libraries import scenarios, table
from lock_libraries.deployment import Deployment, add_port_arguments
from lock_libraries.driver import RUST_DRIVER, DriverError, Drivers
from redis import ResponseError

LIBRARIES_AT_ONCE = 6
# A failure does not count if the machine stalled for this long. A timeout always counts.
STALL_S = 0.05
MAX_RUNS = 10


async def run_once(scenario, lock, timeout_s):
    """Returns why the scenario has failed, or None."""
    try:
        async with asyncio.timeout(timeout_s):
            await scenario(lock)
    except TimeoutError:
        ended = [acquire for acquire in lock.acquires if acquire.done() and not acquire.cancelled()]
        errors = [repr(acquire.exception()) for acquire in ended if acquire.exception()]
        return " ".join([f"timed out waiting for {lock.step}", *errors])
    except (scenarios.Failure, DriverError, ResponseError) as failure:
        return f"{failure} (while waiting for {lock.step})" if isinstance(failure, ResponseError) else str(failure)
    finally:
        for acquire in lock.acquires:
            acquire.cancel()
    return None


async def passes(scenario, library, drivers, deployment, options):
    label, failures = f"{library.adapter}, {scenario.__name__}", 0
    for _ in range(MAX_RUNS):
        started, lock = time.monotonic(), scenarios.Lock(library, drivers, deployment)
        try:
            failure = await run_once(scenario, lock, options.timeout)
        except scenarios.TooManyHolders as error:
            print(f"FAILED {label} on {lock.key}: {error}")
            return False
        if failure is None:
            return True
        stall_s = await deployment.longest_stall_s(started)
        failures += stall_s < STALL_S or time.monotonic() - started >= options.timeout
        print(f"{label} on {lock.key}: {failure} (longest stall: {1000 * stall_s:.0f} ms)")
        if failures == options.failures:
            break
    print(f"FAILED {label}")
    return False


async def check(libraries, options):
    deployment = Deployment(options)
    # The waiters in BLPOP can only be counted for the whole server, so those libraries take turns.
    slots, blpop_turn = asyncio.Semaphore(LIBRARIES_AT_ONCE), asyncio.Lock()

    async def check_library(library):
        async with blpop_turn if library.waiters == "blpop" else contextlib.nullcontext(), slots:
            started = time.monotonic()
            results = [await passes(scenario, library, drivers, deployment, options) for scenario in scenarios.for_library(library)]
            print(f"{'ok' if all(results) else 'FAILED'} {library.adapter} ({time.monotonic() - started:.1f} s)")
            return all(results)

    async with Drivers(options.rust_driver) as drivers, asyncio.TaskGroup() as tasks:
        probe = tasks.create_task(deployment.measure_stalls())
        results = await asyncio.gather(*map(check_library, libraries))
        probe.cancel()
    # No contender waits while it holds a lock, also where many share a connection.
    if deadlocks := sum([await node.deadlocks() for node in deployment.nodes]):
        print(f"FAILED: the nodes have reported {deadlocks} deadlocks")
    return all(results) and not deadlocks


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    add_port_arguments(parser)
    parser.add_argument("--driver", choices=table.LANGUAGES, help="only the libraries of this driver")
    parser.add_argument("--only", nargs="+", metavar="ADAPTER", help="only these libraries")
    parser.add_argument("--failures", type=int, default=3, help="how often a scenario must fail without a stall (default 3)")
    parser.add_argument("--timeout", type=float, default=30, help="seconds for one scenario (default 30)")
    parser.add_argument("--rust-driver", type=Path, default=RUST_DRIVER)
    options = parser.parse_args()
    libraries = [library for library in table.load() if options.driver in (None, library.driver)]
    libraries = [library for library in libraries if not options.only or library.adapter in options.only]
    if not libraries:
        parser.error("no library matches")
    sys.stdout.reconfigure(line_buffering=True)
    return 0 if asyncio.run(check(libraries, options)) else 1


sys.exit(main())
