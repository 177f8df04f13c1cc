"""The mark ``slow``, the sampling rate and the journal select the tests that they should."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci.sampling import ALWAYS, is_sampled

ROOT = Path(__file__).resolve().parents[2]
IDS = [f"test_grid.py::test_case[{number}]" for number in range(2000)]
GRID = """
import os, pathlib, signal, pytest

@pytest.mark.slow(except_for=["3"])
@pytest.mark.parametrize("number", range(20))
def test_case(number):
    if os.environ.get("KILLED") == str(number):
        os.kill(os.getpid(), signal.SIGKILL)
    pathlib.Path(f"{number}.ran").touch()
    assert os.environ.get("FAILING") != str(number)
"""


def draw(rate, seed):
    return {test_id for test_id in IDS if is_sampled(test_id, rate, seed)}


def run_grid(folder, *options, source=GRID, **variables):
    """Run the grid with the plugins, and return the exit code and the numbers of the cases that ran."""
    (folder / "test_grid.py").write_text(source)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = slow")
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PATH": os.environ["PATH"]}
    command = [sys.executable, "-m", "pytest", "-p", "tests.ci.plugin", "-p", "tests.ci.journal", *options]
    done = subprocess.run(command, cwd=folder, env=environment | variables, check=False)

    traces = list(folder.glob("*.ran"))
    for trace in traces:
        trace.unlink()
    return done.returncode, {int(trace.stem) for trace in traces}


def test_rate_is_the_share_of_tests_that_run():
    assert draw(0, "a") == set()
    assert len(draw(0.25, "a")) == pytest.approx(500, rel=0.15)
    assert draw(1, "a") == set(IDS)


def test_another_seed_draws_other_tests():
    assert len(draw(0.25, "a") & draw(0.25, "b")) < 200


def test_listed_tests_exist_and_run_at_any_rate():
    for path in ALWAYS:
        assert (ROOT / path).exists()
        assert is_sampled(f"{path}::test_any", rate=0)


@pytest.mark.slow
def test_excepted_case_is_quick_and_the_others_are_sampled(tmp_path):
    sampled = {number for number in range(20) if is_sampled(IDS[number], 0.5, seed="")}

    assert run_grid(tmp_path, "-m", "not slow") == (0, {3})
    assert run_grid(tmp_path, HANSA_TEST_RATE="0.5") == (0, sampled | {3})


@pytest.mark.slow
def test_unknown_case_and_invalid_rate_are_errors(tmp_path):
    assert run_grid(tmp_path, source=GRID.replace('"3"', '"30"')) == (pytest.ExitCode.INTERRUPTED, set())
    assert run_grid(tmp_path, HANSA_TEST_RATE="10") == (pytest.ExitCode.USAGE_ERROR, set())


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "2"])
def test_killed_run_continues_with_the_failed_and_the_remaining_tests(tmp_path, workers):
    _, first = run_grid(tmp_path, "--journal=passed", FAILING="2", KILLED="10")
    assert first == set(range(10))

    options = ("--journal=passed", "-p", "xdist.plugin", "-n", workers)
    assert run_grid(tmp_path, *options) == (0, {2, *range(10, 20)})
    assert run_grid(tmp_path, *options) == (0, set())
