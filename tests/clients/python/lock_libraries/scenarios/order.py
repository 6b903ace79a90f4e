"""Waiters are granted in order of arrival when the lock is held for longer than they sleep."""

import asyncio
import itertools

from ..loads import SHORT_HOLD_S
from ..trial import expect

# Five waiters are in order by chance once in 120 runs.
WAITERS = 5
THREADS = 4
THREADS_APART_S = 0.05
READERS = 3
# A retry is awaited for half as long again as the longest sleep so far.
LONG_SLEEP_SHARE = 2 / 3
# Strict order needs a hold of 30 ms, or of this length while few sleeps are known, however briefly the clients sleep.
STRICT_HOLD_MIN_S = 0.05


def _longer_than_a_sleep_s(trial):
    return SHORT_HOLD_S + (max(1.2 * trial.library.sleep_ms / 1000, STRICT_HOLD_MIN_S) if trial.is_queued else 0)


async def _until_slept_long(trial, tap):
    """A poller loses its turn if it sleeps much longer than it did before, as one does whose first random sleeps were all short."""

    async def longest_sleep_ms():
        return max((1000 * (later.sent_at - earlier.sent_at) for earlier, later in itertools.pairwise(tap.calls)), default=0)

    if trial.is_queued:
        await trial.until("a long sleep of the waiter", longest_sleep_ms, lambda seen: seen >= LONG_SLEEP_SHARE * trial.library.sleep_ms)


async def _grant_all(trial, holders, waiting):
    """Holds and releases the lock until all of `waiting` were granted. Returns their positions, and the tokens that were stored for each."""
    waiting = {acquire: (position, contender) for position, (contender, acquire) in enumerate(waiting)}
    granted = []
    tokens = []
    while waiting:
        await asyncio.sleep(_longer_than_a_sleep_s(trial))
        await trial.until_subscribed(len(waiting))
        trial.step = f"the next grant after {granted}"
        await trial.release(holders.pop(0))
        done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        acquire = done.pop()
        await acquire
        position, contender = waiting.pop(acquire)
        granted.append(position)
        holders.append(contender)
        tokens.append(await trial.route.stored_tokens(trial.key))
    for holder in holders:
        await trial.release(holder)
    return granted, tokens


async def _listed_and_in_order(trial, ports, shares_client):
    kind = trial.library.waiters
    contenders = [await trial.open_waiter(port, shares_client=shares_client) for port in ports]
    holders = await trial.take_all_permits(trial.ports[0])
    waiting = [(contender, await trial.start_waiting(contender, position)) for position, contender in enumerate(contenders, start=1)]
    owners = await trial.until_queued(len(ports) if trial.is_queued else 0)
    await trial.until_listed(len(owners))

    granted, tokens = await _grant_all(trial, holders, waiting)
    expect(kind not in ("queued", "blpop") or granted == sorted(granted), f"the waiters were granted in the order {granted}")
    expect(all(owner in stored for owner, stored in zip(owners, tokens, strict=False)), f"LOCK.QUEUE showed {owners}, but {tokens} held the lock")
    await trial.until_queued(0)
    await trial.until("a free lock in LOCK.INFO", lambda: trial.nodes[1].info(trial.key), lambda seen: not seen[b"held"])


async def across_nodes(trial):
    """Waiters on two nodes are listed, and are granted one at a time."""
    await _listed_and_in_order(trial, (trial.ports * WAITERS)[1 : WAITERS + 1], shares_client=False)


async def on_one_client(trial):
    """The same holds for tasks that share a client, and thus a connection or a pool."""
    await _listed_and_in_order(trial, [trial.ports[1]] * WAITERS, shares_client=True)


async def holder_in_a_loop(trial):
    """A holder that asks again right after its release does not pass the waiter, on the same node or on the other."""
    for port in trial.ports:
        waiter, tap = await trial.open_tapped(port)
        *others, holder = await trial.take_all_permits(trial.ports[0])
        acquire = await trial.start_waiting(waiter, 1)
        await _until_slept_long(trial, tap)
        await asyncio.sleep(_longer_than_a_sleep_s(trial))
        await trial.until_subscribed(1)
        await trial.release(holder)
        again = trial.start_acquire(holder)
        trial.step = "the next grant"
        await asyncio.wait([acquire, again], return_when=asyncio.FIRST_COMPLETED)
        expect(acquire.done(), f"the former holder has passed a waiter on node {trial.ports.index(port)}")
        await trial.until_queued(1)
        await trial.until_subscribed(1)
        await trial.serve(waiter, acquire)
        trial.step = "the grant to the former holder"
        await trial.serve(holder, again)
        for other in others:
            await trial.release(other)
        await trial.until_queued(0)


async def threads_of_one_client(trial):
    """A message wakes only one thread of a Redisson client. The holder is a thread of that client too, and the holds are short."""
    holder, *threads = [await trial.open_waiter(trial.ports[0], shares_client=True) for _ in range(1 + THREADS)]
    await trial.acquire(holder)
    waiting = []
    for position, thread in enumerate(threads, start=1):
        waiting.append((thread, await trial.start_waiting(thread, position)))
        await asyncio.sleep(THREADS_APART_S)
    granted, _ = await _grant_all(trial, [holder], waiting)
    # The release of a write lock wakes all threads, so Redis alone does not order them.
    if trial.nodes or not trial.library.read_adapter:
        expect(granted == sorted(granted), f"the threads were granted in the order {granted}")


async def readers(trial):
    """Readers that wait for a writer hold the lock together after its release, and the next writer waits for all of them."""
    contenders = [await trial.open(trial.ports[number % 2], is_reader=True) for number in range(READERS)]
    next_writer = await trial.open(trial.ports[1])
    (writer,) = await trial.take_all_permits(trial.ports[0])
    acquires = [await trial.start_waiting(reader, position) for position, reader in enumerate(contenders, start=1)]
    trial.step = "all readers to be granted"
    await trial.release(writer)
    await asyncio.gather(*acquires)

    acquire = await trial.start_waiting(next_writer, 1)
    await trial.until_listed(1)
    for reader in contenders:
        await trial.release(reader)
    trial.step = "the writer to be granted"
    await acquire
