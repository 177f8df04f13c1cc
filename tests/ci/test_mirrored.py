"""CI's two passes over the slow tests, in a small project that pytest really runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci import mirrored

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
OPTIONS = ["-q", "-p", "tests.ci.plugin", "-p", "_hypothesis_pytestplugin"]
MODULES = "abcdefgh"
CASES = """
import pytest

@pytest.mark.parametrize("number", range(8))
def test_case(number, request):
    with open("log", "a") as log:
        print(request.node.nodeid, file=log)
"""
PROPERTY = """
from hypothesis import given, settings, strategies

@settings(derandomize=False, database=None, max_examples=5)
@given(strategies.integers())
def test_property(number):
    with open("log", "a") as log:
        print(number, file=log)
"""


@pytest.fixture
def project(repository, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    monkeypatch.setenv("HANSA_TEST_SEED", "first")
    for name in ("HANSA_TEST_BASE", "HANSA_TEST_SECONDS", "PYTEST_ADDOPTS"):
        monkeypatch.delenv(name, raising=False)

    repository.write("pytest.ini")
    for name in MODULES:
        repository.write(f"tests/test_{name}.py", CASES)
    repository.commit(hour=1)
    return repository


def take_log(project):
    """Return what the tests have logged since the last call."""
    file = project.root / "log"
    lines = file.read_text().splitlines()
    file.unlink()
    return lines


def run_pytest(project, *arguments):
    subprocess.run([sys.executable, "-m", "pytest", *OPTIONS, *arguments], cwd=project.root, check=True)
    return take_log(project)


def test_both_passes_together_run_each_mirroring_test_once(project):
    project.write("src/hansa/a.py", "small = 1\n")
    project.write("src/hansa/b.py", "large = 1\n" * 10)
    project.commit(hour=10)

    sample = run_pytest(project, "--sample=chosen")
    assert mirrored.main(project.root, OPTIONS) == 0
    rest = take_log(project)

    assert len(sample) == len(MODULES)
    assert [case.partition("::")[0] for case in rest] == ["tests/test_b.py"] * 7 + ["tests/test_a.py"] * 7
    assert not set(sample) & set(rest)


def test_failing_mirror_fails_the_run_and_names_the_seed(project, capfd):
    project.write("tests/test_a.py", CASES + "    assert False\n")

    assert mirrored.main(project.root, OPTIONS) == pytest.ExitCode.TESTS_FAILED
    assert "HANSA_TEST_SEED=first" in capfd.readouterr().out


def test_sweeping_change_stops_in_time_and_says_what_did_not_run(project, monkeypatch, capfd):
    monkeypatch.setattr(mirrored, "SWEEPING_SECONDS", 0)
    for name in MODULES:
        project.write(f"src/hansa/{name}.py", "changed = 1\n")

    assert mirrored.main(project.root, OPTIONS) == 0

    output = capfd.readouterr().out
    assert "sweeping change" in output
    assert "56 tests were NOT run" in output
    assert not (project.root / "log").exists()


def test_base_can_be_named(project, monkeypatch, capfd):
    project.write("src/hansa/a.py", "changed = 1\n")
    monkeypatch.setenv("HANSA_TEST_BASE", project.commit(hour=10))

    assert mirrored.main(project.root, OPTIONS) == 0
    assert "0 files differ" in capfd.readouterr().out


def test_seed_chooses_the_cases_and_the_examples_of_hypothesis(project, monkeypatch):
    project.write("tests/test_property.py", PROPERTY)

    def run_sample():
        lines = run_pytest(project, "--sample=chosen")
        cases = [line for line in lines if "::" in line]
        examples = [line for line in lines if "::" not in line]
        return cases, examples

    cases, examples = run_sample()
    assert run_sample() == (cases, examples)

    monkeypatch.setenv("HANSA_TEST_SEED", "second")
    other_cases, other_examples = run_sample()
    assert other_cases != cases
    assert other_examples != examples


def test_each_case_of_a_rotating_test_is_either_fast_or_slow(project, monkeypatch):
    monkeypatch.delenv("HANSA_TEST_EXHAUSTIVE", raising=False)
    project.write("tests/test_a.py", CASES + "pytestmark = pytest.mark.rotating(3)\n")

    fast, slow = (run_pytest(project, "-m", marks, "tests/test_a.py") for marks in ("not slow", "slow"))
    assert (len(fast), len(slow), len({*fast, *slow})) == (3, 5, 8)

    monkeypatch.setenv("HANSA_TEST_SEED", "second")
    assert run_pytest(project, "-m", "not slow", "tests/test_a.py") != fast
