"""A waiter or a holder goes away. The lock is not left behind, and the remaining waiters are served.

The leases are longer than a scenario's timeout, so a waiter that is not woken fails the scenario.
"""

import asyncio

from ..lock import LONG_LEASE_MS, WATCHDOG_LEASE_MS
from ..trial import expect

EXPIRING_LEASE_MS = 2_000


async def _serve_all(trial, waiting):
    await asyncio.gather(*(trial.serve(contender, acquire) for contender, acquire in waiting))


async def paused_waiter(trial):
    """The first waiter stops retrying. Those behind it are granted, although some libraries retry only after another release."""
    first, tap = await trial.open_tapped(trial.ports[0])
    # Of two waiters that subscribe late, one could miss the release of the other, on Redis too.
    others = [await trial.open_waiter(port) for port in trial.ports[bool(trial.library.late_channel) :]]
    holders = await trial.take_all_permits(trial.ports[0])
    await trial.start_waiting(first, 1)
    waiting = [(other, await trial.start_waiting(other, position)) for position, other in enumerate(others, start=2)]
    await trial.until_subscribed(1 + len(waiting))
    tap.pause()
    await trial.until_answered(lambda: tap.calls)
    await trial.release(holders.pop())

    trial.step = "the grants to those behind the paused waiter"
    await _serve_all(trial, waiting)


async def _cancel_then_release(trial, waiter, acquire, holder, delay_s):
    waiter.cancel()
    await asyncio.sleep(delay_s)
    await trial.release(holder)
    trial.step = "the end of the cancelled acquire"
    expect(not await acquire, f"a waiter was granted {1000 * delay_s:.0f} ms after it was cancelled")


async def _cancel_only_waiter(trial, lease_ms, delay_s):
    waiter = await trial.open_waiter(trial.ports[1], lease_ms)
    *_, holder = await trial.take_all_permits(trial.ports[0])
    await _cancel_then_release(trial, waiter, await trial.start_waiting(waiter, 1), holder, delay_s)
    if trial.library.permits == 1:
        expect(not await trial.route.redis.exists(trial.key), "the lock is held after its only waiter was cancelled")
    # The library's own queue keeps the turn of the cancelled waiter, on Redis too.
    if not trial.library.has_own_queue:
        trial.step = "the next grant"
        await trial.acquire(holder)


async def cancelled_80_ms_before_release(trial):
    """The only waiter is cancelled. Nobody holds the lock after the release, and the next to ask is granted."""
    await _cancel_only_waiter(trial, LONG_LEASE_MS, 0.08)


async def cancelled_20_ms_before_release(trial):
    """The same with a shorter time. A Redisson thread asks without a lease, so a late grant would be renewed for ever."""
    await _cancel_only_waiter(trial, WATCHDOG_LEASE_MS if trial.library.is_redisson else LONG_LEASE_MS, 0.02)


async def _cancel_first_of_two(trial, ports, shares_client):
    first, second = [await trial.open_waiter(port, shares_client=shares_client) for port in ports]
    holders = await trial.take_all_permits(trial.ports[0])
    cancelled = await trial.start_waiting(first, 1)
    acquire = await trial.start_waiting(second, 2)
    await _cancel_then_release(trial, first, cancelled, holders.pop(), 0.05)
    trial.step = "the grant to the waiter behind the cancelled one"
    await acquire


async def cancelled_before_another(trial):
    """The waiter behind a cancelled one is granted, on another node."""
    await _cancel_first_of_two(trial, trial.ports[::-1], shares_client=False)


async def cancelled_on_one_client(trial):
    """The same where both share a client, whose connections and subscription outlast the cancelled waiter."""
    await _cancel_first_of_two(trial, [trial.ports[1]] * 2, shares_client=True)


async def forced_holder(trial):
    """LOCK.FORCE wakes a waiter that sleeps until a message arrives, on the same node and on the other."""
    (holder,) = await trial.take_all_permits(trial.ports[0])
    for port in trial.ports:
        waiter, tap = await trial.open_tapped(port)
        acquire = await trial.start_waiting(waiter, 1)
        await trial.until_answered(lambda tap=tap: tap.calls)
        await trial.until_subscribed(1)
        trial.forget(holder)
        expect(await trial.nodes[0].client.execute_command("LOCK.FORCE", trial.key), "LOCK.FORCE has found no lock")
        trial.step = "the grant after LOCK.FORCE"
        await acquire
        await trial.until_queued(0)
        holder = waiter


async def expired_holder(trial):
    """Waiters that sleep until a message arrives are served after an expiry, which publishes nothing."""
    # On Redis, Spring's waiter sleeps for as long as its own lease, and node-redisson's can miss the release of the other waiter.
    lease_ms = LONG_LEASE_MS if trial.is_queued and not trial.library.late_channel else EXPIRING_LEASE_MS
    waiters = [await trial.open(port, lease_ms) for port in trial.ports]
    await trial.take_all_permits(trial.ports[0], EXPIRING_LEASE_MS)
    trial.step = "the grants after the expiry"
    await _serve_all(trial, [(waiter, trial.start_acquire(waiter)) for waiter in waiters])
