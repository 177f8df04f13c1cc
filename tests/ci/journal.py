"""The option ``--journal FILE``, with which a long run can continue after an interruption.

pytest's own ``--last-failed`` and ``--stepwise`` save their state only when a run ends in order. The journal gets a line
as soon as a test has passed, so it also survives a killed process. The line has the test's seconds, including those of
the fixtures that it was the first to need, then a tab and the test's ID.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", metavar="FILE", help="leave out the tests in this file, and add those that pass")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.journal is not None:
        is_worker = hasattr(config, "workerinput")
        config.pluginmanager.register(Journal(Path(config.option.journal).resolve(), is_worker))


class Journal:
    """Leaves out the tests that passed in earlier runs, and records those that pass in this one."""

    def __init__(self, file: Path, is_worker: bool) -> None:
        self._file = file
        self._is_worker = is_worker
        self._failed_or_skipped: set[str] = set()
        self._seconds: defaultdict[str, float] = defaultdict(float)

        lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
        self._passed_before = {line.partition("\t")[2] for line in lines}

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed_before])
        items[:] = [item for item in items if item.nodeid not in self._passed_before]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:  # xdist sends the report to the main process too
            return

        self._seconds[report.nodeid] += report.duration
        if not report.passed:
            self._failed_or_skipped.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._failed_or_skipped:
            with self._file.open("a", encoding="utf-8") as journal:
                journal.write(f"{self._seconds[report.nodeid]:.2f}\t{report.nodeid}\n")

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if self._passed_before and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
