"""Many tasks ask for a lock with the library's default pool, timeouts and retry limit. No more of them fail than on Redis."""

from .. import loads
from ..trial import expect

MAX_LONG_HOLDS = 5
# Retry intervals are random, so a round can have more failures than its control by chance. Such a round is repeated. Chance does not
# explain an unbroken series of them with this many additional failures.
MAX_ADDITIONAL_FAILURES = 8


async def _compare(trial, clients, count, hold_s):
    async with trial.on_redis() as control:
        on_redis = await loads.open_tasks(control, control.ports[:clients], count, shares_client=True)
        tasks = await loads.open_tasks(trial, trial.ports[:clients], count, shares_client=True)
        rounds = []
        while True:
            trial.step = f"{count} tasks on Redis"
            direct = await loads.once_each(control, on_redis, hold_s)
            trial.step = f"{count} tasks; failures in earlier rounds, with Redis' first: {rounds}"
            fair = await loads.once_each(trial, tasks, hold_s)
            expect(fair.holds, f"no task was served: {fair.errors[:1]}")
            expect(direct.errors or not fair.errors, f"{len(fair.errors)} of {count} tasks got an error, such as {fair.errors[:1]}")
            if fair.failed <= direct.failed:
                return
            rounds.append((direct.failed, fair.failed))
            print(f"{trial.library.adapter}: {fair.failed} of {count} tasks gave up, and {direct.failed} on Redis")
            additional = sum(failed - failed_on_redis for failed_on_redis, failed in rounds)
            expect(additional < MAX_ADDITIONAL_FAILURES, f"more of {count} tasks give up than on Redis; by round, with Redis' first: {rounds}")


async def short_holds(trial):
    """The tasks of one client hold the lock once each, for 10 ms."""
    if trial.library.waiters != "none":
        await _compare(trial, 1, trial.library.tasks, loads.SHORT_HOLD_S)
        return
    # How many tries meet a free lock depends only on how fast the driver starts them.
    tasks = await loads.open_tasks(trial, trial.ports, trial.library.tasks, shares_client=True)
    outcome = await loads.once_each(trial, tasks, loads.SHORT_HOLD_S)
    expect(outcome.holds and not outcome.errors, f"{len(outcome.holds)} tries were granted, with the errors {outcome.errors}")


async def long_holds(trial):
    """The tasks of two clients, one on each node, hold the lock for 200 ms. Together they need about half of the library's patience."""
    holds = trial.library.patience_ms // round(2000 * loads.LONG_HOLD_S) if trial.library.patience_ms else MAX_LONG_HOLDS
    await _compare(trial, 2, max(2, min(holds, MAX_LONG_HOLDS)), loads.LONG_HOLD_S)
