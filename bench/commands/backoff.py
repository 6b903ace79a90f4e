"""Counts the clients that back off and miss their deadline under a fair rule, beside the same clients on Redis.

With --docs the table goes to docs/contributing/benchmarks/README.md.
"""

import argparse
import asyncio
import itertools
import math
import random
import time
import uuid
from pathlib import Path
from typing import NamedTuple

from data_figures.report import header
from lock_figures.report import table
from side_by_side import machine, servers
from side_by_side.options import parse_with_binary
from side_by_side.report import write_between_marks

from .fair import start_fair_nodes

ROOT = Path(__file__).resolve().parents[2]
BEGIN = "<!-- backoff: begin (written by bench/run backoff; text outside these two marks is kept) -->"
END = "<!-- backoff: end -->"
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
ARRIVALS_WITHIN_S = 3
SLEEP_MIN_S = 0.02
SLEEP_MAX_S = 1
CALLERS_AT_ONCE = 500
CALLERS = 2000


class Load(NamedTuple):
    callers: int
    hold_s: float
    deadline_s: float


LOADS = [Load(20, 0.2, 5), Load(30, 0.1, 3), Load(10, 0.4, 5), Load(5, 1.2, 5), Load(4, 2, math.inf)]


async def _call_once(load: Load, port: int, key: str, rng: random.Random) -> tuple[float, float] | None:
    """Returns when the caller has arrived and when it was granted, unless it has given up."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def call(command: str) -> bytes:
        writer.write(f"{command}\r\n".encode())
        return await reader.readline()

    try:
        await asyncio.sleep(rng.uniform(0, ARRIVALS_WITHIN_S))
        token, arrived_at, sleep_s = uuid.uuid4(), time.monotonic(), SLEEP_MIN_S
        while time.monotonic() < arrived_at + load.deadline_s:
            if await call(f"SET {key} {token} NX PX 60000") == b"+OK\r\n":
                granted_at = time.monotonic()
                await asyncio.sleep(load.hold_s)
                await call(f'EVAL "{RELEASE}" 1 {key} {token}')
                return arrived_at, granted_at
            await asyncio.sleep(sleep_s * rng.uniform(0.5, 1))
            sleep_s = min(2 * sleep_s, SLEEP_MAX_S)
        return None
    finally:
        writer.close()


async def _measure(load: Load, ports: list[int]) -> tuple[int, int]:
    """Returns how many have given up, and how many were granted right after a later arrival."""
    slots = asyncio.Semaphore(CALLERS_AT_ONCE // load.callers)

    async def run_burst(number: int) -> tuple[int, int]:
        key = f"burst:{uuid.uuid4()}"
        async with slots:
            calls = [_call_once(load, ports[at % len(ports)], key, random.Random(f"{number} {at}")) for at in range(load.callers)]
            grants = sorted((grant for grant in await asyncio.gather(*calls) if grant), key=lambda grant: grant[1])
        return load.callers - len(grants), sum(later[0] < earlier[0] for earlier, later in itertools.pairwise(grants))

    bursts = await asyncio.gather(*map(run_burst, range(CALLERS // load.callers)))
    return sum(gave_up for gave_up, _ in bursts), sum(passed for _, passed in bursts)


async def _compare(load: Load, routes: list[list[int]]) -> tuple[str, ...]:
    on_redis, fair = await asyncio.gather(*(_measure(load, ports) for ports in routes))
    deadline = f"{load.deadline_s:g} s" if load.deadline_s < math.inf else "none"
    counts = (f"{direct} / {through}" for direct, through in zip(on_redis, fair, strict=True))
    return (str(load.callers), f"{load.hold_s:g} s", deadline, *counts)


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run backoff", description=__doc__.split("\n")[0])
    parser.add_argument("--docs", action="store_true", help="write the table into the docs")
    options = parse_with_binary(parser)
    machine.raise_open_files()
    with servers.Field(options.lockgate.resolve()) as field:
        routes = [[field.start_redis().port], start_fair_nodes(field, ("--fair", "burst:*"))]
        # A node grants nothing until a Redis that has just started has run for `failover.grace`.
        asyncio.run(_call_once(Load(1, 0, math.inf), routes[1][0], "burst:first", random.Random()))
        rows = [asyncio.run(_compare(load, routes)) for load in LOADS]
    figures = table(f"Of about {CALLERS:,} callers, Redis / Lockgate", ("callers in a burst", "hold", "deadline", "give up", "out of order"), rows)
    text = f"{header(machine.describe(ROOT))}\n\n{figures}"
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, BEGIN, END)
    return 0
