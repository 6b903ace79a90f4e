"""What must hold for a library under a fair rule. Each scenario runs on a lock of its own."""

import asyncio
import itertools
import time

from .tap import Tap

# No lease of this length ends during a scenario.
LONG_LEASE_MS = 120_000
# 3 % of this lease is far less than the default `fair_hold`.
SHORT_LEASE_MS = 3_000
FAIR_HOLD_S = 0.25
# What a call may take in addition to its hold.
ROUND_TRIP_S = 0.06
# Five waiters are in order by chance once in 120 runs.
WAITERS = 5
WAITERS_ON_ONE_CONNECTION = 12
READERS = 3

_numbers = itertools.count()


class Failure(Exception):
    """A broken promise, which a stall of the machine might explain."""


class TooManyHolders(Exception):
    """Nothing excuses this."""


def expect(condition, message):
    if not condition:
        raise Failure(message)


class Lock:
    """One lock of one library, with the steps that scenarios are made of."""

    def __init__(self, library, drivers, deployment):
        self.library, self.drivers, self.deployment = library, drivers, deployment
        self.name = f"{library.adapter}.{next(_numbers)}."
        self.key = library.key.format(self.name)
        self.nodes = deployment.nodes
        # What the scenario is waiting for, to explain a timeout.
        self.step = "the start"
        self.acquires = []

    async def open(self, port, lease_ms=LONG_LEASE_MS, adapter=None):
        self.step = "a connection"
        return await self.drivers.open(self.library.driver, adapter or self.library.adapter, port, self.name, lease_ms)

    async def open_tapped(self, port, lease_ms=LONG_LEASE_MS):
        tap = Tap(self.name, port)
        return await self.open(await tap.listen(), lease_ms), tap

    async def take_all_permits(self, port, lease_ms=LONG_LEASE_MS):
        holders = [await self.open(port, lease_ms) for _ in range(self.library.permits)]
        self.step = "a free lock"
        for holder in holders:
            await holder.acquire()
        return holders

    def start_acquire(self, contender):
        self.acquires.append(asyncio.create_task(contender.acquire()))
        return self.acquires[-1]

    async def until(self, step, read, is_expected):
        """Waits until `read` returns an expected value, and returns that."""
        self.step = step
        while not is_expected(value := await read()):
            self.step = f"{step}; last seen: {value}"
            await asyncio.sleep(0.02)
        return value

    async def until_queued(self, count):
        """Waits until both nodes list the same `count` waiters, and returns their owners."""
        owners = await self.until(f"{count} waiters in LOCK.QUEUE", lambda: self.nodes[0].queue(self.key), lambda seen: len(seen) == count)
        return await self.until(f"{owners} on the other node", lambda: self.nodes[1].queue(self.key), lambda seen: seen == owners)

    async def until_subscribed(self, count):
        """Waits until a release would wake `count` waiters, if the library subscribes only after a refusal."""
        if channel := self.library.late_channel.format(self.name):
            await self.until(f"{count} subscribers", lambda: self.deployment.upstream.pubsub_numsub(channel), lambda seen: seen[0][1] == count)

    async def until_answered(self, calls):
        async def replies():
            return [call.reply for call in calls()]

        await self.until("a reply to the waiter", replies, lambda seen: seen and all(seen))

    async def until_listed(self, waiters):
        """Waits until LOCK.INFO and LOCK.LIST on both nodes show a holder whose token is stored, and `waiters` waiters."""
        tokens = await self.deployment.stored_tokens(self.key)

        def is_right(lock):
            owner = lock and lock[b"held"] and lock[b"owner"]
            return owner in tokens and owner not in (b"mode", b"__write__") and lock[b"waiters"] == waiters and lock[b"ttl"] > 0

        for node in self.nodes:
            step = f"a holder of {tokens} and {waiters} waiters in"
            await self.until(f"{step} LOCK.INFO", lambda node=node: node.info(self.key), is_right)
            await self.until(f"{step} LOCK.LIST", lambda node=node: node.locks(self.key), lambda seen: is_right(seen.get(self.key)))


async def warm_up(lock):
    """A node knows a script without a profile as a lock only after one acquire and release."""
    for node, adapter in itertools.product(lock.nodes, filter(None, [lock.library.adapter, lock.library.read_adapter])):
        contender = await lock.open(node.port, adapter=adapter)
        lock.step = "an acquire and a release"
        await contender.acquire()
        await contender.release()


async def _try_held_then_free(lock, holder_port, port):
    """Returns the taps of a try on the held lock, and of somebody else's try right after the release."""
    holders = await lock.take_all_permits(holder_port)
    (first, refusal), (second, grant) = await lock.open_tapped(port), await lock.open_tapped(port)
    lock.step = "the replies to two tries"
    if await first.try_lock():
        raise TooManyHolders("a try on a held lock was granted")
    expect(await lock.nodes[0].queue(lock.key) == [], "a single try is listed as a waiter")
    await holders.pop().release()
    expect(await second.try_lock(), "a try on a free lock was refused")
    grant.stop_recording()
    for holder in [second, *holders]:
        await holder.release()
    return refusal, grant


async def try_lock(lock):
    """A try gets the replies that Redis gives, is not held, and reserves nothing."""
    direct = await _try_held_then_free(lock, lock.deployment.direct_port, lock.deployment.direct_port)
    fair = await _try_held_then_free(lock, lock.nodes[0].port, lock.nodes[1].port)
    for on_redis, tap in zip(direct, fair, strict=True):
        expect(on_redis.replies(), "the tap has seen no call")
        expect(tap.replies() == on_redis.replies(), f"the replies are {tap.replies()}, and on Redis {on_redis.replies()}")
        expect(tap.longest_call_s() < FAIR_HOLD_S / 2, f"a try was held for {tap.longest_call_s():.3f} s")


async def _add_waiter(lock, port, count, lease_ms=LONG_LEASE_MS):
    """Starts the `count`th waiter, and returns it and its acquire once it is known to wait."""
    kind = lock.library.waiters
    contender, tap = await lock.open_tapped(port, lease_ms) if kind == "unordered" else (await lock.open(port, lease_ms), None)
    blocked = await lock.deployment.blocked_clients() if kind == "blpop" else 0
    acquire = lock.start_acquire(contender)
    if kind == "queued":
        await lock.until_queued(count)
    elif kind == "blpop":
        await lock.until("the waiter's BLPOP", lock.deployment.blocked_clients, lambda seen: seen > blocked)
    else:
        await lock.until_answered(lambda: tap.calls[:1])
    return contender, acquire


async def order(lock):
    """Waiters on two nodes are listed, and are granted one at a time in order of arrival."""
    library = lock.library
    ports = [node.port for node in lock.nodes]
    ports = [ports[0]] * WAITERS_ON_ONE_CONNECTION if library.shares_connection else (ports * WAITERS)[1 : WAITERS + 1]
    holders = await lock.take_all_permits(lock.nodes[0].port)
    waiting = {}
    for position, port in enumerate(ports):
        contender, acquire = await _add_waiter(lock, port, position + 1)
        waiting[acquire] = position, contender
    owners = await lock.until_queued(len(ports) if library.waiters == "queued" else 0)
    await lock.until_listed(len(owners))

    granted, tokens = [], []
    while waiting:
        if any(acquire.done() and not acquire.exception() for acquire in waiting):
            raise TooManyHolders(f"a waiter was granted a held lock, after {granted}")
        await lock.until_subscribed(len(waiting))
        lock.step = f"the next grant after {granted}"
        await holders.pop(0).release()
        done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        acquire = done.pop()
        await acquire
        position, contender = waiting.pop(acquire)
        granted.append(position)
        holders.append(contender)
        tokens.append(await lock.deployment.stored_tokens(lock.key))
    for holder in holders:
        await holder.release()

    expect(library.waiters == "unordered" or granted == sorted(granted), f"the waiters were granted in the order {granted}")
    expect(all(owner in stored for owner, stored in zip(owners, tokens, strict=False)), f"LOCK.QUEUE showed {owners}, but {tokens} held the lock")
    await lock.until_queued(0)
    await lock.until("a free lock in LOCK.INFO", lambda: lock.nodes[1].info(lock.key), lambda seen: not seen[b"held"])


async def lease(lock):
    """A waiter loses at most 3 % of its lease, whether that is counted from its call or by the server."""
    is_queued = lock.library.waiters == "queued"
    waiter, tap = await lock.open_tapped(lock.nodes[1].port, SHORT_LEASE_MS)
    holders = await lock.take_all_permits(lock.nodes[0].port, SHORT_LEASE_MS)
    acquire = lock.start_acquire(waiter)
    if is_queued:
        await lock.until("a waiter in LOCK.QUEUE", lambda: lock.nodes[1].queue(lock.key), lambda seen: seen or acquire.done())
    # The retry that made it a waiter is held for as long as Lockgate allows.
    calls = len(tap.calls) if is_queued else 1
    await lock.until_answered(lambda: tap.calls[:calls])
    await lock.until_subscribed(1)
    expect(not acquire.done(), "the holder's lease ended before its release")

    lock.step = "the grant"
    released_at = time.monotonic()
    await holders.pop().release()
    await acquire
    # The grant cannot precede the release, so a slow machine can only make this longer.
    lease_ms = await lock.deployment.upstream.pttl(lock.key) + 1000 * (time.monotonic() - released_at)
    for holder in [waiter, *holders]:
        await holder.release()
    expect(lease_ms >= 0.97 * SHORT_LEASE_MS, f"a lease of {SHORT_LEASE_MS} ms ends {lease_ms:.0f} ms after the release")
    if is_queued and not lock.library.renews_after_grant:
        held_s = tap.longest_call_s()
        expect(held_s <= 0.03 * SHORT_LEASE_MS / 1000 + ROUND_TRIP_S, f"a retry for a lease of {SHORT_LEASE_MS} ms was held for {held_s:.3f} s")


async def paused_waiter(lock):
    """The first waiter stops retrying. Those behind it are granted, although some libraries retry only after another release."""
    holders = await lock.take_all_permits(lock.nodes[0].port)
    first, tap = await lock.open_tapped(lock.nodes[0].port)
    lock.start_acquire(first)
    await lock.until_queued(1)
    waiting = [await _add_waiter(lock, node.port, position) for position, node in enumerate(lock.nodes, start=2)]
    await lock.until_subscribed(1 + len(waiting))
    tap.drop_requests()
    await lock.until_answered(lambda: tap.calls)

    async def release_when_granted(contender, acquire):
        await acquire
        await contender.release()

    lock.step = "the grants to those behind the paused waiter"
    await holders.pop().release()
    await asyncio.gather(*itertools.starmap(release_when_granted, waiting))


async def readers(lock):
    """Readers that wait for a writer hold the lock together after its release, and the next writer waits for all of them."""
    (writer,) = await lock.take_all_permits(lock.nodes[0].port)
    waiting = {}
    for number in range(READERS):
        reader = await lock.open(lock.nodes[number % 2].port, adapter=lock.library.read_adapter)
        waiting[reader] = lock.start_acquire(reader)
        await lock.until_queued(number + 1)
    lock.step = "all readers to be granted"
    await writer.release()
    await asyncio.gather(*waiting.values())

    writer, acquire = await _add_waiter(lock, lock.nodes[1].port, 1)
    await lock.until_listed(1)
    for reader in waiting:
        if acquire.done() and not acquire.exception():
            raise TooManyHolders("a writer was granted beside a reader")
        await reader.release()
    lock.step = "the writer to be granted"
    await acquire
    await writer.release()


def for_library(library):
    applies = {
        warm_up: True,
        try_lock: library.has_try_lock,
        order: True,
        lease: True,
        paused_waiter: library.waiters == "queued" and not library.shares_connection and not library.has_own_queue,
        readers: library.read_adapter,
    }
    return [scenario for scenario in applies if applies[scenario]]
