"""Every library of lock_libraries/libraries.toml holds a lock while Redis restarts empty. Nobody else gets it, and its holder can release it."""

import argparse
import asyncio
import contextlib
import sys
from pathlib import Path

from lock_libraries import table
from lock_libraries.deployment import Deployment, add_port_arguments
from lock_libraries.driver import RUST_DRIVER, Drivers
from lock_libraries.scenarios.calls import warm_up
from lock_libraries.trial import Trial, expect
from redis import ConnectionError as RedisConnectionError

TIMEOUT_S = 90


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
    run_id = (await deployment.upstream.info("server"))["run_id"]
    connection = await deployment.upstream.connection_pool.get_connection()
    await connection.send_command("DEBUG", "RESTART")
    while True:
        with contextlib.suppress(RedisConnectionError):
            if (await deployment.upstream.info("server"))["run_id"] != run_id:
                break
        await asyncio.sleep(0.02)
    for node in deployment.nodes:
        # A lock command is answered once its node has recovered.
        while not await answers(node):
            await asyncio.sleep(0.02)


async def answers(node):
    with contextlib.suppress(Exception):
        return await node.client.execute_command("LOCK.ACQUIRE", f"recovered:{node.port}", "test")
    return False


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
    async with Drivers(options.rust_driver) as drivers, contextlib.AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        held = []
        for library in libraries:
            for readers in [False, True] if library.read_adapter else [False]:
                trial = await stack.enter_async_context(Trial(library, drivers, deployment, deployment.fair))
                holders = await take(trial, readers)
                # A library that tracks its keys gives its lock up when it loses its connection, on Redis too.
                if library.waiters != "passthrough":
                    held.append((trial, holders, await trial.route.stored_tokens(trial.key)))
        await restart_empty(deployment)
        for trial, holders, tokens in held:
            await check_restored(trial, holders, tokens)
    print(f"{len(held)} locks were restored")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_port_arguments(parser)
    parser.add_argument("--driver", nargs="+", choices=table.LANGUAGES, required=True)
    parser.add_argument("--rust-driver", type=Path, default=RUST_DRIVER)
    options = parser.parse_args()
    asyncio.run(check([library for library in table.load() if library.driver in options.driver], options))
    return 0


sys.exit(main())
