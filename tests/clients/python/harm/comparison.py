"""Runs the same calls on both sides, and compares replies and keys."""

import time

import redis

from .recovery import LockFacts
from .snapshot import take_snapshot
from .timers import TimerWatch


class Comparison:
    """`subject` is the deployment under test, and `control` a Redis of its own."""

    def __init__(self, subject, control, report):
        self.subject = subject
        self.control = control
        self.report = report
        self.facts = LockFacts()
        self.timers = TimerWatch(subject, report)
        self._longest_step_ms = 0

    @property
    def sides(self):
        return [self.subject, self.control]

    def run(self, description, step):
        """Calls `step` with each side, and returns its result on the subject."""
        started = time.time()
        actual, expected = (outcome_of(step, side) for side in self.sides)
        self._longest_step_ms = max(self._longest_step_ms, (time.time() - started) * 1000)
        if actual != expected:
            self.report.add("replies differ", _describe_difference(description, actual, expected))
        return actual

    def compare_keys(self):
        # The two sides count a relative expiry from two moments of one step. Redis rounds each to a millisecond.
        tolerance_ms = self._longest_step_ms + 2
        actual, expected = (take_snapshot(side.topology) for side in self.sides)
        for key in sorted((actual.keys() | expected.keys()) - self.facts.native):
            if key not in actual or not actual[key].matches(expected.get(key), tolerance_ms):
                self.report.add("keys differ", f"{key} is {actual.get(key)}, and on the control {expected.get(key)}")

    def copy_to_control(self, key, entry):
        """Does to a string on the control what a recovery has done on the subject."""
        client = self.control.topology.master_of(key).client
        if entry is None:
            client.delete(key)
        else:
            client.set(key, entry.value, pxat=entry.expires_at_ms if entry.expires_at_ms > 0 else None)

    def copy_expiry_to_control(self, key, entry):
        self.control.topology.master_of(key).client.pexpireat(key, entry.expires_at_ms)


def outcome_of(call, *arguments):
    """The result of a call, or the error reply that ended it."""
    try:
        return call(*arguments)
    except (redis.ResponseError, redis.exceptions.LockError) as error:
        return f"-{error}"


def _describe_difference(description, actual, expected):
    if isinstance(actual, list) and isinstance(expected, list):
        for index, pair in enumerate(zip(actual, expected, strict=False)):
            if pair[0] != pair[1]:
                return _describe_difference(f"{description}[{index}]", *pair)
    return f"{description} gave {actual!r}, and on the control {expected!r}"
