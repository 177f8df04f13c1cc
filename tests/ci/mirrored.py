"""Run the slow tests that mirror the changed files and that the sample left out: ``make mirrored``.

The arguments are passed on to pytest. ``HANSA_TEST_BASE`` names the commit to compare with, and ``HANSA_TEST_SECONDS``
replaces the time after which no further test starts.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci.changes import count_changed_lines, find_base, rank_mirrors

ROOT = Path(__file__).resolve().parents[2]
SWEEPING_SHARE = 1 / 4
"""A change is sweeping if more than this share of all test files mirror it."""
ORDINARY_SECONDS = 300
"""The time limit for an ordinary change. It only keeps a slow machine within the time that CI has."""
SWEEPING_SECONDS = 45
"""The time limit for a sweeping change, whose mirrors are most of ``make slow`` and cannot all run in any case."""


def main(root: Path, pytest_arguments: list[str]) -> int:
    """Say which tests will run and why, run them, and return the exit status."""
    base = os.environ.get("HANSA_TEST_BASE") or find_base(root)
    changes = count_changed_lines(root, base)
    mirrors = rank_mirrors(root, changes)
    total = len(list(root.glob("tests/**/test_*.py")))
    _say(f"{len(changes)} files differ from {base}, and {len(mirrors)} of {total} test files mirror them.")
    if not mirrors:
        return 0

    seconds = ORDINARY_SECONDS
    if len(mirrors) > total * SWEEPING_SHARE:
        _say("This is a sweeping change, so only a part of those tests will run. `make slow` runs them all.")
        seconds = SWEEPING_SECONDS
    limit = os.environ.get("HANSA_TEST_SECONDS") or str(seconds)
    _say(f"The tests of the most changed files run first, and none starts after {limit} s.")

    command = [sys.executable, "-m", "pytest", *pytest_arguments, "--sample=rest", f"--start-within={limit}", *mirrors]
    status = subprocess.run(command, cwd=root, check=False).returncode
    if status == pytest.ExitCode.NO_TESTS_COLLECTED:
        _say("The sample already included all of their slow tests.")
        return 0
    return status


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main(ROOT, sys.argv[1:]))
