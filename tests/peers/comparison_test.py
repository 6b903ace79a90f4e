"""Tests of the comparison, and of how the frameworks' results are read."""

import json
import tempfile
import unittest
from collections.abc import Sequence
from pathlib import Path

from comparison import Verdict, compare
from deployments import Side
from frameworks import FRAMEWORKS, OUTPUT, REPORT, Results


def judge(first: bool | None, reason: str | None = None, **repetitions: list[bool]) -> Verdict:
    """The verdict on a test that passes on the control, and has these outcomes through Lockgate and when it is repeated on each side."""

    def repeat(side: Side, tests: Sequence[str]) -> Results:
        assert tests == ["predecessor", "test"], tests
        return Results({"test": repetitions[side].pop(0)}, True)

    control = Results({"other": True, "predecessor": True, "test": True, "broken": False}, True)
    lockgate = Results({"other": True, "predecessor": True} | ({} if first is None else {"test": first}), True)
    verdicts = compare(control, lockgate, {"test": reason} if reason else {}, repeat)
    assert "broken" not in verdicts
    assert not any(repetitions.values()), "a repetition was left out"
    return verdicts["test"]


def read(framework: str, file: str, text: str) -> Results:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, file).write_text(text)
        return FRAMEWORKS[framework].read_results(Path(folder))


class Comparison(unittest.TestCase):
    def test_a_passing_test_is_not_repeated(self) -> None:
        self.assertIs(judge(True), Verdict.PASSED)

    def test_a_failure_through_lockgate_alone_is_a_difference(self) -> None:
        self.assertIs(judge(False, lockgate=[False, False], balancer=[True, True]), Verdict.DIFFERS)

    def test_a_test_without_a_result_has_not_passed(self) -> None:
        self.assertIs(judge(None, lockgate=[False, False], balancer=[True, True]), Verdict.DIFFERS)

    def test_most_repetitions_must_pass(self) -> None:
        self.assertIs(judge(False, lockgate=[True, False, True]), Verdict.PASSED_WHEN_REPEATED)
        self.assertIs(judge(False, lockgate=[True, False, False], balancer=[False, True, True]), Verdict.DIFFERS)

    def test_the_balancer_is_the_cause_only_if_the_repetition_passes_on_redis(self) -> None:
        self.assertIs(judge(False, lockgate=[False, False], balancer=[False, False], redis=[True, True]), Verdict.BALANCER)
        self.assertIs(judge(False, lockgate=[False, False], balancer=[False, False], redis=[False, False]), Verdict.DIFFERS)

    def test_an_expected_difference_must_occur_unless_it_is_rare(self) -> None:
        self.assertIs(judge(False, "links are shared"), Verdict.EXPECTED)
        self.assertIs(judge(True, "links are shared"), Verdict.STALE)
        self.assertIs(judge(True, "now and then: links are shared"), Verdict.PASSED)


class Reading(unittest.TestCase):
    def test_a_suite_that_wrote_nothing_has_no_results(self) -> None:
        for framework in FRAMEWORKS:
            self.assertEqual(read(framework, OUTPUT, ""), Results({}, False))

    def test_a_go_suite_that_panics_is_incomplete(self) -> None:
        output = "--- PASS: TestA (0.00s)\n--- SKIP: TestB (0.00s)\n--- FAIL: TestC (0.00s)\npanic: nil\n"
        self.assertEqual(read("go", OUTPUT, output), Results({"TestA": True, "TestC": False}, False))

    def test_a_failed_teardown_fails_a_pytest_test(self) -> None:
        phases = [("a", "call", "passed"), ("a", "teardown", "failed"), ("b", "setup", "passed"), ("b", "call", "skipped")]
        events = [json.dumps({"nodeid": test, "when": when, "outcome": outcome}) for test, when, outcome in phases]
        self.assertEqual(read("pytest", REPORT, "\n".join([*events, '{"exitstatus": 1}', ""])), Results({"a": False}, True))


if __name__ == "__main__":
    unittest.main()
