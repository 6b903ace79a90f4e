"""The loads that bench/run fair puts on one lock of one library. Each returns the figures of one run."""

import asyncio
import itertools
import time
from collections import Counter
from statistics import median

from lock_libraries import loads
from lock_libraries.driver import Contender
from lock_libraries.lock import Lock

Figures = dict[str, float]

CONTENDERS = 8
BURSTS_S = 1.5
OVERLOAD = 3
GET_INTERVAL_S = 0.005
# A fair rule may keep a key free for a second more than it was held. The rate is counted once that second is spent.
SETTLE_S = 1.5
SHORT_RUN_S = 4.5
LONG_RUN_S = 10
# Longer than any library sleeps.
HAND_OVER_HOLD_S = 0.33
ARRIVALS_APART_S = 0.037


def jains_index(counts: list[int]) -> float:
    return sum(counts) ** 2 / (len(counts) * sum(count**2 for count in counts))


async def _time_gets(contender: Contender, times_s: list[float], is_over: asyncio.Event) -> None:
    while not is_over.is_set():
        times_s.append(await contender.time_get_s())
        await asyncio.sleep(GET_INTERVAL_S)


async def bursts(lock: Lock, ports: list[int]) -> Figures:
    """The tasks of one client take the lock once each, again and again. Meanwhile another task of that client reads an unrelated key."""
    reader, *tasks = await loads.open_tasks(lock, ports[:1], 1 + lock.library.tasks, shares_client=True)
    times_s: list[float] = []
    is_over = asyncio.Event()
    reading = asyncio.create_task(_time_gets(reader, times_s, is_over))
    ends_at = time.monotonic() + BURSTS_S
    failed = []
    try:
        while time.monotonic() < ends_at:
            failed.append((await loads.once_each(lock, tasks, loads.SHORT_HOLD_S)).failed)
    finally:
        is_over.set()
    await reading
    times_s.sort()
    return {"gave_up": sum(failed) / len(failed), "get_p50_s": median(times_s), "get_p99_s": times_s[len(times_s) * 99 // 100]}


async def overload(lock: Lock, ports: list[int]) -> Figures:
    """One burst of more tasks than the library's retry limit is made for."""
    tasks = await loads.open_tasks(lock, ports[:1], OVERLOAD * lock.library.tasks, shares_client=True)
    return {"gave_up": (await loads.once_each(lock, tasks, loads.SHORT_HOLD_S)).failed}


async def short_holds(lock: Lock, ports: list[int]) -> Figures:
    contenders = await loads.open_tasks(lock, ports, CONTENDERS, shares_client=False)
    started = time.monotonic()
    holds = await loads.in_a_loop(lock, contenders, loads.SHORT_HOLD_S, started + SHORT_RUN_S)
    grants = sum(SETTLE_S <= hold.granted_at - started < SHORT_RUN_S for hold in holds)
    return {"grants_per_s": grants / (SHORT_RUN_S - SETTLE_S), "longest_wait_s": max(hold.granted_at - hold.asked_at for hold in holds)}


async def long_holds(lock: Lock, ports: list[int]) -> Figures:
    contenders = await loads.open_tasks(lock, ports, CONTENDERS, shares_client=False)
    ends_at = time.monotonic() + LONG_RUN_S
    holds = await loads.in_a_loop(lock, contenders, loads.LONG_HOLD_S, ends_at)
    grants = Counter(hold.contender for hold in holds if hold.granted_at < ends_at)
    return {
        "jains_index": jains_index([grants[contender] for contender in contenders]),
        "longest_wait_s": max(hold.granted_at - hold.asked_at for hold in holds),
    }


async def hand_over(lock: Lock, ports: list[int]) -> Figures:
    """Nobody asks twice, so each release is followed by a grant to a waiter."""
    contenders = await loads.open_tasks(lock, ports, CONTENDERS, shares_client=False)
    holds = await loads.in_turn(lock, contenders, HAND_OVER_HOLD_S, ARRIVALS_APART_S)
    successors = itertools.islice(holds, lock.library.permits, None)
    return {"hand_over_s": median(successor.granted_at - hold.released_at for hold, successor in zip(holds, successors, strict=False))}
