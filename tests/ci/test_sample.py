"""The seed rotates the sample through all cases, and one seed always gives the same sample."""

import ast
from pathlib import Path

import pytest

from tests.ci import seed
from tests.ci.families import FAMILIES
from tests.ci.sample import COSTLY, COSTLY_PERIOD, EXTENDED_PERIOD, GUARD, select_sample

ROOT = Path(__file__).resolve().parents[2]
SEEDS = [str(number) for number in range(200)]


def list_cases(function, count):
    return [f"{function}[{number}]" for number in range(count)]


@pytest.mark.parametrize(("count", "chosen"), [(1, 1), (8, 1), (9, 2), (40, 5)])
def test_sample_has_an_eighth_of_each_function(count, chosen):
    assert len(select_sample(list_cases("tests/test_a.py::test_a", count), (), "seed")) == chosen


@pytest.mark.parametrize("path", GUARD)
def test_no_test_of_the_guard_is_left_out(path):
    cases = list_cases(f"{path}::test_a", 40)

    assert (ROOT / path).exists()
    assert select_sample(cases, cases[:20], "seed") == set(cases)


def test_every_case_has_a_turn():
    cases = list_cases("tests/test_a.py::test_a", 40)
    samples = [select_sample(cases, (), each) for each in SEEDS]

    assert set().union(*samples) == set(cases)
    assert not set.intersection(*samples)


def test_sample_depends_neither_on_order_nor_on_other_functions():
    cases = list_cases("tests/test_a.py::test_a", 40)
    others = list_cases("tests/test_a.py::test_b", 40)

    together = select_sample([*others, *reversed(cases)], (), "seed")

    assert together - set(others) == select_sample(cases, (), "seed")


def test_extended_test_takes_turns_and_plain_test_always_runs():
    plain = "tests/test_a.py::test_plain"
    extended = "tests/test_a.py::test_extended"
    samples = [select_sample([plain, extended], {extended}, each) for each in SEEDS]

    assert all(plain in sample for sample in samples)
    turns = sum(extended in sample for sample in samples)
    assert turns == pytest.approx(len(SEEDS) / EXTENDED_PERIOD, rel=0.5)


def test_extended_case_does_not_leave_its_function_without_a_case():
    cases = list_cases("tests/test_a.py::test_a", 2)

    assert all(select_sample(cases, {cases[0]}, each) for each in SEEDS)


@pytest.mark.parametrize("members", FAMILIES.values(), ids=FAMILIES)
def test_each_run_takes_one_member_of_a_family_and_each_has_a_turn(members):
    samples = [select_sample(members, (), each) for each in SEEDS]

    assert {len(sample) for sample in samples} == {1}
    assert set().union(*samples) == set(members)


def test_choice_in_a_family_is_the_same_when_members_run_separately():
    members = FAMILIES["a long guide runs as written"]

    for each in SEEDS:
        separately = [select_sample([member], (), each) for member in members]
        assert set().union(*separately) == select_sample(members, (), each)


@pytest.mark.parametrize("members", FAMILIES.values(), ids=FAMILIES)
def test_family_members_exist_and_are_not_extended(members):
    # A run that chose a missing or an extended member would leave the family without a test.
    for member in members:
        file, name = member.split("::")
        module = ast.parse((ROOT / file).read_text(encoding="utf-8"))
        functions = {node.name: node for node in module.body if isinstance(node, ast.FunctionDef)}

        assert name in functions, member
        assert "pytest.mark.extended" not in map(ast.unparse, functions[name].decorator_list), member


def test_costly_tests_exist_and_take_turns():
    for function in COSTLY:
        file, name = function.split("::")
        assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8"), function

    samples = [select_sample(COSTLY, (), each) for each in SEEDS]
    assert set().union(*samples) == COSTLY
    assert sum(map(len, samples)) == pytest.approx(len(SEEDS) * len(COSTLY) / COSTLY_PERIOD, rel=0.1)


def test_every_release_is_checked():
    cases = list_cases("tests/releases/test_releases.py::test_surface", 3)

    assert select_sample(cases, (), "seed") == set(cases)


def test_seed_changes_the_order_of_generated_cases():
    assert seed.shuffle(range(20), "a") == seed.shuffle(reversed(range(20)), "a")
    assert seed.shuffle(range(20), "a") != seed.shuffle(range(20), "b")


def test_generated_cases_are_sampled_unless_the_run_is_exhaustive(monkeypatch):
    def get_remainder(number):
        return number % 3

    monkeypatch.setattr(seed, "EXHAUSTIVE", False)
    assert len(seed.choose(range(20), 5)) == 5
    assert sorted(map(get_remainder, seed.choose_one_per_group(range(20), get_remainder))) == [0, 1, 2]

    monkeypatch.setattr(seed, "EXHAUSTIVE", True)
    assert seed.choose(range(20), 5) == seed.choose_one_per_group(range(20), get_remainder) == list(range(20))
