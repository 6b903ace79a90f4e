"""A fair rule does not change what a call means: it is answered at once, as Redis would, and grants the whole lease."""

import time

from ..lock import WATCHDOG_LEASE_MS
from ..trial import expect

SHORT_LEASE_MS = 3_000
# A call that takes this long was delayed, unless the machine has stalled.
DELAYED_S = 0.1


async def warm_up(trial):
    """A node knows a script without a profile as a lock only after one acquire and release."""
    for port in [*trial.ports, trial.deployment.direct_port]:
        for is_reader in [False, True] if trial.library.read_adapter else [False]:
            contender = await trial.open(port, is_reader=is_reader)
            trial.step = "an acquire and a release"
            expect(await trial.wait(contender), "a free lock was refused")
            await trial.release(contender)


async def listed_holder(trial):
    """Both nodes list the holder."""
    await trial.take_all_permits(trial.ports[0])
    await trial.until_listed(0)


async def _try_held_then_free(trial):
    """Returns the taps of a try on the held lock, and of somebody else's try right after the release."""
    holders = await trial.take_all_permits(trial.ports[0])
    first, refusal = await trial.open_tapped(trial.ports[1])
    second, grant = await trial.open_tapped(trial.ports[1])
    # Spring's PUB_SUB_LOCK repeats a try that is refused within the same millisecond.
    refusal.latency_s = 0.002
    trial.step = "the replies to two tries"
    await trial.try_lock(first)
    for node in trial.nodes:
        expect(await node.queue(trial.key) == [], "a single try is listed as a waiter")
    await trial.release(holders.pop())
    expect(await trial.try_lock(second), "a try on a free lock was refused")
    refusal.stop_recording()
    grant.stop_recording()
    return refusal, grant


async def try_lock(trial):
    """A try gets the replies that Redis gives, is not delayed, and reserves nothing."""
    async with trial.on_redis() as control:
        direct = await _try_held_then_free(control)
    fair = await _try_held_then_free(trial)
    # A tap cannot pair the replies of a library that pipelines its calls and receives invalidations between them.
    if trial.library.waiters == "passthrough":
        return
    for on_redis, tap in zip(direct, fair, strict=True):
        expect(on_redis.replies(), "the tap has seen no call")
        expect(tap.replies() == on_redis.replies(), f"the replies are {tap.replies()}, and on Redis {on_redis.replies()}")
        expect(tap.longest_call_s() < DELAYED_S, f"a try took {tap.longest_call_s():.3f} s")


async def second_try(trial):
    """Two tries of one thread carry the same token, as retries do. They are not delayed, and do not keep the lock from others."""
    (holder,) = await trial.take_all_permits(trial.ports[0])
    trier, tap = await trial.open_tapped(trial.ports[1], WATCHDOG_LEASE_MS)
    others = [await trial.open(port) for port in trial.ports]
    trial.step = "the replies to the tries"
    for other in others:
        await trial.try_lock(trier)
        await trial.try_lock(trier)
        expect(tap.longest_call_s() < DELAYED_S, f"a try took {tap.longest_call_s():.3f} s")
        await trial.release(holder)
        expect(await trial.try_lock(other), "a free lock was kept for a thread that has only tried twice")
        holder = other


async def undelayed_retries(trial):
    """The retries of a queued waiter are refused at once."""
    await trial.take_all_permits(trial.ports[0])
    waiter, tap = await trial.open_tapped(trial.ports[1])
    await trial.start_waiting(waiter, 1)
    # A poller's next call is the first that it makes as a queued waiter.
    calls = len(tap.calls) + bool(trial.library.sleep_ms)
    await trial.until_answered(lambda: tap.calls[calls - 1 : calls])
    expect(tap.longest_call_s() < DELAYED_S, f"a retry took {tap.longest_call_s():.3f} s")


async def whole_lease(trial):
    """A waiter loses at most 3 % of its lease. Returns its tap."""
    waiter, tap = await trial.open_tapped(trial.ports[1], SHORT_LEASE_MS)
    holders = await trial.take_all_permits(trial.ports[0], SHORT_LEASE_MS)
    acquire = trial.start_acquire(waiter)
    if trial.is_queued:
        await trial.until("a waiter in LOCK.QUEUE", lambda: trial.nodes[1].queue(trial.key), lambda seen: seen or acquire.done())
    calls = len(tap.calls) if trial.is_queued else 1
    await trial.until_answered(lambda: tap.calls[:calls])
    await trial.until_subscribed(1)
    expect(not acquire.done(), "the holder's lease ended before its release")

    trial.step = "the grant"
    released_at = time.monotonic()
    await trial.release(holders.pop())
    await acquire
    # The grant cannot precede the release, so a slow machine can only make this longer.
    lease_ms = await trial.route.redis.pttl(trial.key) + 1000 * (time.monotonic() - released_at)
    expect(lease_ms >= 0.97 * SHORT_LEASE_MS, f"a lease of {SHORT_LEASE_MS} ms ends {lease_ms:.0f} ms after the release")
    return tap
