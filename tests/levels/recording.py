"""The outcomes, durations and branches of a test run, as `pytest --record=FOLDER` writes them."""

import collections
import json
import os
from typing import NamedTuple

import pytest

from tests.start import branch_coverage


class Result(NamedTuple):
    """How a test ended, and how long it took with its fixtures."""

    outcome: str
    seconds: float


def read_results(folder):
    """Returns the latest result of each test, by node id."""
    path = folder / "results.jsonl"
    if not path.exists():
        return {}
    rows = map(json.loads, path.read_text().splitlines())
    return {test: Result(*fields) for test, *fields in rows}


def read_branches(folder, test):
    """Returns the names of the branches that a test has reached."""
    path = branch_coverage.file_of(folder / "branches", test)
    return set(path.read_text().split()) if path.exists() else set()


class Recorder:
    """A pytest plugin that writes the record, and deselects the tests that passed in it before.

    Args:
        folder: Where the record is.
        is_worker: Whether this is a worker of pytest-xdist, whose controller writes the results.
    """

    def __init__(self, folder, *, is_worker):
        self._folder = folder
        self._is_worker = is_worker
        self._reports = collections.defaultdict(list)
        self._passed = {
            test for test, result in read_results(folder).items() if result.outcome == "passed"
        }
        branches = folder / "branches"
        branches.mkdir(parents=True, exist_ok=True)
        os.environ[branch_coverage.FOLDER] = str(branches)
        branch_coverage.install(branches)

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]

    def pytest_runtest_setup(self):
        branch_coverage.begin_test()

    def pytest_runtest_logreport(self, report):
        if self._is_worker:
            return
        if report.failed:  # pytest shows failures only at the end, which can be hours away
            with open(self._folder / "failures.log", "a") as file:
                print(f"FAILED {report.nodeid}", report.longreprtext, sep="\n", file=file)
                print(report.capstderr, file=file)
        self._reports[report.nodeid].append(report)
        if report.when != "teardown":
            return
        phases = self._reports.pop(report.nodeid)
        outcomes = {phase.outcome for phase in phases}
        result = Result(
            min(outcomes, key=["failed", "skipped", "passed"].index),
            round(sum(phase.duration for phase in phases), 3),
        )
        with open(self._folder / "results.jsonl", "a") as file:
            print(json.dumps([report.nodeid, *result]), file=file)

    def pytest_sessionfinish(self, session, exitstatus):
        if self._passed and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        counts = collections.Counter(r.outcome for r in read_results(self._folder).values())
        summary = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
        terminalreporter.write_line(f"All parts recorded in {self._folder}: {summary}")
