"""Decides which tests differ between Redis and Lockgate."""

import enum
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from deployments import Side
from frameworks import Results

# A repeated test gets the outcome that it has this often first.
MAJORITY = 2
SOMETIMES = "now and then:"

# Runs these tests again on one side.
Repeat = Callable[[Side, Sequence[str]], Results]


class Verdict(enum.StrEnum):
    """What became of a test that passes on Redis."""

    PASSED = "pass"
    PASSED_WHEN_REPEATED = "pass when repeated"
    BALANCER = "fail behind HAProxy alone too"
    EXPECTED = "differ as expected"
    DIFFERS = "DIFFER"
    STALE = "PASS ALTHOUGH expected.txt LISTS THEM"

    def is_failure(self) -> bool:
        return self in (Verdict.DIFFERS, Verdict.STALE)


def with_predecessors(tests: set[str], order: Sequence[str]) -> list[str]:
    """Adds the test that ran before each, because a failure can depend on what that left behind."""
    return [test for index, test in enumerate(order) if not tests.isdisjoint(order[index : index + 2])]


def find_passing(tests: set[str], side: Side, order: Sequence[str], repeat: Repeat) -> set[str]:
    """Those of `tests` that pass in most of their repetitions."""
    counts: Counter[tuple[str, bool]] = Counter()
    while undecided := {test for test in tests if max(counts[test, True], counts[test, False]) < MAJORITY}:
        passed = repeat(side, with_predecessors(undecided, order)).passed
        counts.update((test, passed.get(test, False)) for test in undecided)
    return {test for test in tests if counts[test, True] == MAJORITY}


def compare(control: Results, lockgate: Results, expected: Mapping[str, str], repeat: Repeat) -> dict[str, Verdict]:
    """Judges each test that passes on the control. One that is skipped or not reached through Lockgate has not passed."""
    order = list(control.passed)
    verdicts = {test: Verdict.PASSED for test in order if control.passed[test]}
    failed = {test for test in verdicts if not lockgate.passed.get(test)}
    for test in verdicts.keys() & expected.keys():
        if test in failed:
            verdicts[test] = Verdict.EXPECTED
        elif not expected[test].startswith(SOMETIMES):
            verdicts[test] = Verdict.STALE

    unexpected = failed - expected.keys()
    recovered = find_passing(unexpected, Side.LOCKGATE, order, repeat)
    persistent = unexpected - recovered
    fail_behind_balancer = persistent - find_passing(persistent, Side.BALANCER, order, repeat)
    # A test that fails on every side when it is repeated says nothing about the balancer.
    caused_by_balancer = find_passing(fail_behind_balancer, Side.REDIS, order, repeat)

    verdicts |= dict.fromkeys(recovered, Verdict.PASSED_WHEN_REPEATED)
    verdicts |= dict.fromkeys(persistent, Verdict.DIFFERS)
    verdicts |= dict.fromkeys(caused_by_balancer, Verdict.BALANCER)
    return verdicts
