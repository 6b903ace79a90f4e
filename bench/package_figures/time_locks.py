"""Times free locks of the installed Python package and of redis-py, in turns. argv: the node's port. Prints the rounds as JSON."""

import asyncio
import importlib
import json
import sys
import time
from collections.abc import Callable
from typing import Any

import redis
import redis.asyncio

ROUNDS = 40
LOCKS_PER_ROUND = 100
LEASE_S = 30
PORT = int(sys.argv[1])
# It is installed only in the project that runs this file.
lockgate = importlib.import_module("lockgate")


def time_threads() -> list[list[float]]:
    def time_us(lock: Callable[[], Any]) -> float:
        started = time.perf_counter()
        for _ in range(LOCKS_PER_ROUND):
            with lock():
                pass
        return (time.perf_counter() - started) / LOCKS_PER_ROUND * 1e6

    client = redis.Redis(port=PORT)
    locks = lockgate.Locks(client)
    return [[time_us(lambda: client.lock("theirs", LEASE_S)), time_us(lambda: locks.hold("ours"))] for _ in range(ROUNDS)]


async def time_tasks() -> list[list[float]]:
    async def time_us(lock: Callable[[], Any]) -> float:
        started = time.perf_counter()
        for _ in range(LOCKS_PER_ROUND):
            async with lock():
                pass
        return (time.perf_counter() - started) / LOCKS_PER_ROUND * 1e6

    async with redis.asyncio.Redis(port=PORT) as client:
        locks = lockgate.AsyncLocks(client)
        return [[await time_us(lambda: client.lock("theirs", LEASE_S)), await time_us(lambda: locks.hold("ours"))] for _ in range(ROUNDS)]


print(json.dumps({"threads": time_threads(), "asyncio": asyncio.run(time_tasks())}))
