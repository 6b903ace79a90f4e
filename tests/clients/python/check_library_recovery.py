"""Every library of lock_libraries/libraries.toml holds a lock while Redis restarts empty. Nobody else gets it, and its holder can release it.

The script prints "holding". Its caller then restarts Redis, and answers with a line. With --double-failure the caller also kills the first
node, and each library holds a second lock, with a lease that is too short to be copied.
"""

import argparse
import asyncio
import contextlib
import sys
from pathlib import Path

from lock_libraries import table
from lock_libraries.deployment import Deployment, add_port_arguments
from lock_libraries.driver import RUST_DRIVER, DriverError, Drivers
from lock_libraries.scenarios.calls import warm_up
from lock_libraries.trial import Failure, Trial, expect

TIMEOUT_S = 60
GUARDED_LEASE_MS = 60_000


@contextlib.asynccontextmanager
async def explain_timeout(trial):
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except TimeoutError as error:
        raise Failure(f"{trial.key} waited in vain for {trial.step}; {await trial.describe()}") from error


async def take(trial, readers):
    """Returns the holders: two readers, or else as many as the lock admits."""
    await warm_up(trial)
    if readers:
        holders = [await trial.open(port, is_reader=True) for port in trial.ports]
        for holder in holders:
            expect(await trial.wait(holder), "a reader was refused")
    else:
        holders = await trial.take_all_permits(trial.ports[0])
    await trial.until_listed(0)
    return holders


async def restart_empty(deployment):
    print("holding", flush=True)
    await asyncio.to_thread(input)
    await deployment.upstream.connection_pool.disconnect()
    for node in deployment.nodes:
        # A lock command is answered once its node has recovered.
        while not await answers(node):
            await asyncio.sleep(0.02)


async def answers(node):
    try:
        return await node.client.execute_command("LOCK.ACQUIRE", f"recovered:{node.port}", "test")
    except Exception as error:  # noqa: BLE001 - the node may be down or recovering
        return "restart guard" in str(error)


async def meet_guard(trial):
    """Returns a rival that has tried to take a lock which Redis has lost."""
    rival = await trial.open(trial.ports[1], GUARDED_LEASE_MS)
    if trial.library.has_try_lock:
        trial.step = "the refusal of a rival"
        with contextlib.suppress(DriverError):
            expect(not await trial.try_lock(rival), f"{trial.key} is granted during the guard")
    return rival


async def check_guarded(deployment, lost):
    async with asyncio.timeout(TIMEOUT_S):
        rivals = await asyncio.gather(*(meet_guard(trial) for trial, _ in lost))
    await deployment.nodes[1].client.execute_command("LOCK.ENDGUARD")
    for node in deployment.nodes:
        while (await node.client.execute_command("LOCK.HEALTH"))[b"grant_obstacle"]:
            await asyncio.sleep(0.02)
    for (trial, holders), rival in zip(lost, rivals, strict=True):
        for holder in holders:
            trial.forget(holder)
        async with explain_timeout(trial):
            # An exception ends a PHP request, and the next one is a new process.
            contender = await trial.open(trial.ports[1], GUARDED_LEASE_MS) if trial.library.driver == "php" else rival
            expect(await trial.wait(contender), f"{trial.key} is not granted after the guard")


async def check_restored(trial, holders, tokens):
    stored = await trial.route.stored_tokens(trial.key)
    expect(sorted(stored) == sorted(tokens), f"{trial.key} had {tokens}, and has {stored}")
    rival = await trial.open(trial.ports[1]) if trial.library.has_try_lock else None
    for holder in holders:
        if rival and (trial.library.permits == 1 or holder is holders[0]):
            expect(not await trial.try_lock(rival), f"{trial.key} is granted twice")
        await trial.release(holder)
    expect(await trial.wait(await trial.open(trial.ports[0])), f"{trial.key} is not free after its release")


async def check(libraries, options):
    deployment = Deployment(options)
    async with Drivers(options.rust_driver) as drivers, contextlib.AsyncExitStack() as stack:
        held = []
        for library in libraries:
            for readers in [False, True] if library.read_adapter else [False]:
                trial = await stack.enter_async_context(Trial(library, drivers, deployment, deployment.fair))
                async with explain_timeout(trial):
                    holders = await take(trial, readers)
                held.append((trial, holders, await trial.route.stored_tokens(trial.key)))
        lost = []
        for library in libraries if options.double_failure else []:
            trial = await stack.enter_async_context(Trial(library, drivers, deployment, deployment.fair))
            async with explain_timeout(trial):
                await warm_up(trial)
                lost.append((trial, await trial.take_all_permits(trial.ports[0], GUARDED_LEASE_MS)))
        await asyncio.wait_for(restart_empty(deployment), TIMEOUT_S)
        if lost:
            await check_guarded(deployment, lost)
        for trial, holders, tokens in held:
            async with explain_timeout(trial):
                await check_restored(trial, holders, tokens)
    print(f"{len(held)} locks were restored", file=sys.stderr)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_port_arguments(parser)
    parser.add_argument("--driver", nargs="+", choices=table.LANGUAGES, required=True)
    parser.add_argument("--rust-driver", type=Path, default=RUST_DRIVER)
    parser.add_argument("--double-failure", action="store_true")
    options = parser.parse_args()
    # A library that tracks its keys gives its lock up when it loses its connection, on Redis too.
    libraries = [library for library in table.load() if library.driver in options.driver and library.waiters != "passthrough"]
    asyncio.run(check(libraries, options))
    return 0


sys.exit(main())
