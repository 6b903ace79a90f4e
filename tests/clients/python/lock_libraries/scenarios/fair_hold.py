"""The bounds on a delayed retry, under a rule with `fair_hold = "250ms"`."""

import itertools

from ..trial import expect
from .calls import SHORT_LEASE_MS, whole_lease

# What a call may take in addition to its delay.
ROUND_TRIP_S = 0.06


async def delayed_retries(trial):
    """A retry is delayed, but for no longer than its client slept before it."""
    await trial.take_all_permits(trial.ports[0])
    waiter, tap = await trial.open_tapped(trial.ports[1])
    await trial.start_waiting(waiter, 1)

    async def durations_s():
        return [call.duration_s for call in tap.calls]

    delayed_s = trial.library.sleep_ms / 1000 / 4
    await trial.until("three delayed retries", durations_s, lambda seen: sum(duration_s > delayed_s for duration_s in seen) >= 3)
    for previous, call in itertools.pairwise(tap.calls):
        slept_s = call.sent_at - previous.sent_at - previous.duration_s
        expect(call.duration_s <= slept_s + ROUND_TRIP_S, f"a retry took {call.duration_s:.3f} s after a sleep of {slept_s:.3f} s")


async def lease_bound(trial):
    """A retry is delayed for at most 3 % of its lease, because libraries count the lease from their call."""
    delay_s = (await whole_lease(trial)).longest_call_s()
    if not trial.library.renews_after_grant:
        expect(delay_s <= 0.03 * SHORT_LEASE_MS / 1000 + ROUND_TRIP_S, f"a retry for a lease of {SHORT_LEASE_MS} ms took {delay_s:.3f} s")
