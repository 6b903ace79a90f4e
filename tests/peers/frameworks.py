"""How to run the tests of each framework, and how to read their results."""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

# The files of a run: all that the suite prints, and the report that its framework writes.
OUTPUT = "output.log"
REPORT = "report.json"
PYTEST_REQUIREMENTS = ["pytest==9.2.0", "pytest-reportlog==1.0.0", "pytest-timeout==2.4.0"]
PYTEST_TIMEOUT_S = 120
GO_TEST_BINARY = "tests.bin"


class Results(NamedTuple):
    # Whether each test passed, in the order in which they ran. Skipped tests are absent.
    passed: dict[str, bool]
    # False if the suite crashed or was stopped before its end.
    is_complete: bool


class Framework(Protocol):
    def command(self, installation: Path, folder: Path, arguments: Sequence[str], tests: Sequence[str]) -> list[str]:
        """The command that runs `tests`, or all if there are none, and reports to `folder`."""

    def read_results(self, folder: Path) -> Results: ...


def merge(outcomes: Iterable[tuple[str, bool]]) -> dict[str, bool]:
    """A test with several outcomes, such as those of its set-up and its body, has passed if all of them are good."""
    passed: dict[str, bool] = {}
    for test, is_good in outcomes:
        passed[test] = passed.get(test, True) and is_good
    return passed


def read_if_written(file: Path) -> str:
    return file.read_text(errors="replace") if file.exists() else ""


def any_of(names: Iterable[str]) -> str:
    """A regular expression for Go, which does not accept all the escapes of `re.escape`."""
    return "(" + "|".join(re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", name) for name in names) + ")"


class Pytest:
    def command(self, installation: Path, folder: Path, arguments: Sequence[str], tests: Sequence[str]) -> list[str]:
        options = ["-v", "-p", "no:cacheprovider", f"--timeout={PYTEST_TIMEOUT_S}"]
        python = installation / "venv/bin/python"
        return [str(python), "-m", "pytest", *options, f"--report-log={folder / REPORT}", *arguments, *(tests or ["tests"])]

    def read_results(self, folder: Path) -> Results:
        # The last piece is empty, or a line that was cut short.
        events = [json.loads(line) for line in read_if_written(folder / REPORT).split("\n")[:-1]]
        outcomes = [
            (event["nodeid"], event["outcome"] == "passed")
            for event in events
            if event.get("outcome") == "failed" or (event.get("outcome") == "passed" and event.get("when") == "call")
        ]
        # With any other status than 0 and 1, pytest has not run all tests, as when it cannot import a file.
        return Results(merge(outcomes), any(event.get("exitstatus") in (0, 1) for event in events))


class Go:
    def command(self, installation: Path, folder: Path, arguments: Sequence[str], tests: Sequence[str]) -> list[str]:
        # A subtest runs with all others of its function.
        functions = dict.fromkeys(test.partition("/")[0] for test in tests)
        selection = [f"-test.run=^{any_of(functions)}$"] if tests else []
        return [str(installation / GO_TEST_BINARY), "-test.v", *arguments, *selection]

    def read_results(self, folder: Path) -> Results:
        # A pointer in the name of a subtest differs from run to run.
        output = re.sub(r"0x[0-9a-f]{8,}", "0x", read_if_written(folder / OUTPUT))
        outcomes = [(test, word == "PASS") for word, test in re.findall(r"--- (PASS|FAIL): (\S+) \(", output)]
        return Results(merge(outcomes), bool(re.search(r"^(PASS|FAIL)$", output, re.MULTILINE)))


class Ginkgo:
    def command(self, installation: Path, folder: Path, arguments: Sequence[str], tests: Sequence[str]) -> list[str]:
        # The seed decides the order of the tests.
        options = ["-ginkgo.seed=1", "-ginkgo.no-color", "-ginkgo.v", f"-ginkgo.json-report={folder / REPORT}"]
        selection = [f"-ginkgo.focus= {any_of(tests)}$"] if tests else []
        return [str(installation / GO_TEST_BINARY), *options, *arguments, *selection]

    def read_results(self, folder: Path) -> Results:
        suites = json.loads(read_if_written(folder / REPORT) or "[]")
        specs = [spec for suite in suites for spec in suite["SpecReports"] if spec["LeafNodeType"] == "It"]
        outcomes = [
            (" ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]]), spec["State"] == "passed")
            for spec in specs
            if spec["State"] not in ("skipped", "pending")
        ]
        return Results(merge(outcomes), bool(suites) and not any(suite["SpecialSuiteFailureReasons"] for suite in suites))


FRAMEWORKS: dict[str, Framework] = {"pytest": Pytest(), "go": Go(), "ginkgo": Ginkgo()}
