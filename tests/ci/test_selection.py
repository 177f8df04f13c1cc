"""The marks and the journal select the tests that they should."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
GRID = """
import os, pathlib, signal, pytest

{marks}
@pytest.mark.parametrize("kind", range(5))
@pytest.mark.parametrize("component", range({n_components}))
def test_case(component, kind):
    if os.environ.get("KILLED") == f"{{component}}-{{kind}}":
        os.kill(os.getpid(), signal.SIGKILL)
    pathlib.Path(f"{{component}}-{{kind}}.ran").touch()
    assert os.environ.get("FAILING") != f"{{component}}-{{kind}}"
"""
MARKS = """
@pytest.mark.slow(except_for=["0-3"])
@pytest.mark.essential(cover=[lambda component: component if component < 2 else None], keep=["3-0"])
@pytest.mark.grid(cover=["component", "kind"], keep=["2-2"])
"""
ALL_CASES = {(component, kind) for component in range(4) for kind in range(5)}
FIXED = "slow and not explore"


def run_grid(folder, *options, marks=MARKS, n_components=4, **variables):
    """Run the grid with the plugins, and return the exit code and the cases that ran."""
    (folder / "test_grid.py").write_text(GRID.format(marks=marks.strip(), n_components=n_components))
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n essential\n grid\n explore")
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PATH": os.environ["PATH"]}
    command = [sys.executable, "-B", "-m", "pytest", "-p", "tests.ci.selection", "-p", "tests.ci.journal", *options]
    done = subprocess.run(command, cwd=folder, env=environment | variables, check=False)

    traces = list(folder.glob("*.ran"))
    for trace in traces:
        trace.unlink()
    return done.returncode, {tuple(map(int, trace.stem.split("-"))) for trace in traces}


def test_each_case_is_quick_fixed_or_left_to_exploration(tmp_path):
    quick, fixed, explored = (run_grid(tmp_path, "-m", marks)[1] for marks in ("not slow", FIXED, "explore"))

    assert quick == {(0, 3)}
    assert sorted([*quick, *fixed, *explored]) == sorted(ALL_CASES)
    assert {(2, 2), (3, 0)} <= fixed
    assert len(fixed) <= 4 + 5 + 2

    components, kinds = zip(*quick | fixed, strict=True)
    assert (set(components), set(kinds)) == (set(range(4)), set(range(5)))


def test_essential_cases_cover_the_values_that_the_aspect_returns(tmp_path):
    _, essential = run_grid(tmp_path, "-m", "essential and not explore")
    assert sorted(component for component, _ in essential) == [0, 1, 3]


def test_combinations_of_parameters_are_covered(tmp_path):
    marks = '@pytest.mark.slow\n@pytest.mark.grid(cover=["component, kind"])'
    assert run_grid(tmp_path, "-m", FIXED, marks=marks) == (0, ALL_CASES)


def test_new_component_joins_and_leaves_the_cases_of_the_others(tmp_path):
    marks = '@pytest.mark.slow\n@pytest.mark.grid(cover=["component"])'
    _, before = run_grid(tmp_path, "-m", FIXED, marks=marks)
    _, after = run_grid(tmp_path, "-m", FIXED, marks=marks, n_components=5)

    assert before < after
    assert [component for component, _ in after - before] == [4]


@pytest.mark.parametrize("case", ["0-3", "3-0", "2-2"])
def test_mark_with_an_unknown_case_is_an_error(tmp_path, case):
    assert run_grid(tmp_path, marks=MARKS.replace(case, "9-9")) == (pytest.ExitCode.INTERRUPTED, set())


@pytest.mark.parametrize("workers", ["0", "2"])
def test_killed_run_continues_with_the_failed_and_the_remaining_tests(tmp_path, workers):
    _, first = run_grid(tmp_path, "--journal=passed", FAILING="0-2", KILLED="2-0")
    assert first == {case for case in ALL_CASES if case < (2, 0)}

    seconds, test_id = (tmp_path / "passed").read_text().splitlines()[0].split("\t")
    assert float(seconds) >= 0 and test_id == "test_grid.py::test_case[0-0]"

    options = ("--journal=passed", "-p", "xdist.plugin", "-n", workers)
    assert run_grid(tmp_path, *options) == (0, {(0, 2), *(ALL_CASES - first)})
    assert run_grid(tmp_path, *options) == (0, set())
