"""Runs programs that are not locks directly on Redis and through a node with `--fair '*'`, and compares their results.

Each program pauses in the middle of its work. Then, and at its end, neither node may list a key that is not a string, or any waiter.
"""

import argparse
import asyncio
import json
import sys
from asyncio.subprocess import PIPE

from lock_libraries.deployment import Deployment, add_port_arguments
from lock_libraries.driver import CLIENTS

TIMEOUT_S = 120
# Each program, and a part of its result that shows that it has done its work.
PROGRAMS = [
    (["node", CLIENTS / "node/bullmq-jobs.mjs"], {"runs": [2, 1, 1, 1] * 6}),
    ([sys.executable, CLIENTS / "python/celery_tasks.py"], {"total": 506, "same task as": [0, 0, 2, 0, 2, 5]}),
    ([sys.executable, CLIENTS / "python/rate_limiters.py"], {"limits": [True] * 10 + [False] * 6}),
]


async def assert_no_false_locks(deployment):
    for node in deployment.nodes:
        for key, lock in (await node.locks("*")).items():
            kind = await deployment.upstream.type(key)
            assert kind in (b"string", b"none"), f"the {kind.decode()} {key} is listed as {lock}"
            assert not lock[b"waiters"], f"{key} has waiters: {lock}"


async def run(command, port, inspect):
    process = await asyncio.create_subprocess_exec(*command, str(port), stdin=PIPE, stdout=PIPE)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            assert await process.stdout.readline() == b"pause\n", f"{command} did not pause"
            await inspect()
            output, _ = await process.communicate(b"\n")
            await inspect()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, f"{command} ended with status {process.returncode}"
    return json.loads(output)


async def check(deployment):
    for command, expected in PROGRAMS:
        direct, fair = await asyncio.gather(
            run(command, deployment.direct_port, lambda: asyncio.sleep(0)),
            run(command, deployment.nodes[0].port, lambda: assert_no_false_locks(deployment)),
        )
        assert direct | expected == direct, f"{command} gave {direct} on Redis, instead of {expected}"
        assert fair == direct, f"{command} gave {fair}, and on Redis {direct}"
        print(f"ok {command[1].name}: {fair}")


parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
add_port_arguments(parser)
asyncio.run(check(Deployment(parser.parse_args())))
