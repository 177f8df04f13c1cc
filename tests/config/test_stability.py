"""The evidence for components and features is complete, and agrees with the tests and with the declared constructions."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

import hansa as hs
from docs.tools import maturity
from hansa.config import registry
from hansa.config.maturity import list_constructions, select_published
from hansa.config.stability import FEATURES, LOCAL, WITH_CRASHES, Evidence, find_evidence, load_evidence
from tests.generated import pairwise_components
from tests.generated.protocols import recipes

TESTS = Path(__file__).resolve().parents[1]
DIFFERENTIAL = "generated/test_differential.py::test_equals_oracle"


def list_entries(group):
    return [(name, evidence) for evidence in load_evidence()[group] for name in evidence.names]


@pytest.mark.parametrize("group", registry.GROUPS)
def test_every_registered_name_has_one_entry(group):
    registered = list(registry.BUILT_IN[group])
    assert sorted(name for name, _ in list_entries(group)) == sorted(registered)


def find_test(test):
    """Return the syntax tree of the function that ``file::function`` names, or None."""
    file, name = test.split("::")
    if not (TESTS / file).exists():
        return None

    functions = parse_module(file).body
    return next((node for node in functions if isinstance(node, ast.FunctionDef) and node.name == name), None)


@cache
def parse_module(file):
    return ast.parse((TESTS / file).read_text(encoding="utf-8"))


def list_all_evidence():
    return [evidence for entries in load_evidence().values() for evidence in entries]


def test_cited_tests_exist():
    cited = {test for evidence in list_all_evidence() for test in (evidence.test, evidence.network)}
    assert [test for test in sorted(cited - {"", LOCAL, WITH_CRASHES}) if find_test(test) is None] == []


def test_no_stable_mark_rests_on_a_data_set_that_may_be_absent():
    def needs_data_set(test):
        return any(parameter.arg == "real_data" for parameter in find_test(test).args.args)

    comparisons = {evidence.test for evidence in list_all_evidence() if evidence.maturity == "stable"}
    assert sorted(filter(needs_data_set, comparisons)) == []


def test_differential_suite_has_an_oracle_for_what_cites_it():
    from tests.generated.subjects import SUBJECTS

    compared = {entry for subject in SUBJECTS.values() if subject.oracle for entry in subject.covers}
    citing = {
        f"{group}:{name}"
        for group in registry.GROUPS
        for name, evidence in list_entries(group)
        if evidence.test == DIFFERENTIAL
    }
    assert citing - compared == set()


def test_entries_with_crashes_are_those_of_the_network_suite():
    deployed = {group: set() for group in ("protocols", "learners", "stages", "queries")}
    for name in set(recipes.NAMES) - set(recipes.DEPLOYED_ELSEWHERE):
        recipe = recipes.get_recipe(name)
        deployed["protocols"].add(recipe.protocol["name"])
        deployed["learners"].add(recipe.learner["name"])
        deployed["stages"] |= {stage["name"] for stage in recipe.aggregation}
        if "query" in recipe.protocol:
            deployed["queries"].add(recipe.protocol["query"]["name"])

    for group, names in deployed.items():
        assert {name for name, evidence in list_entries(group) if evidence.network == WITH_CRASHES} == names


def test_entries_that_cite_the_suite_of_components_are_those_that_it_runs():
    from tests.generated.protocols import network_components as suite

    learners = [*suite.LEARNERS, *suite.FRAMEWORK_LEARNERS]
    for group, names in (("learners", learners), ("stages", suite.STAGES), ("queries", suite.QUERIES)):
        citing = {name for name, evidence in list_entries(group) if "test_components_over" in evidence.network}
        assert citing == set(names)


def test_only_components_without_messages_are_exempt_from_the_network():
    for group in ("protocols", "learners", "stages", "queries"):
        assert [name for name, evidence in list_entries(group) if evidence.network == LOCAL] == []


def list_unreviewed(protocol, aggregation):
    """Name the unreviewed constructions on which a guarantee relies, which are those that a new node refuses."""
    constructions = list_constructions(protocol, hs.learners.Softmax(), aggregation)
    relied_on = [construction for construction in constructions if not construction.supplementary]
    return [construction.name for construction in relied_on if not construction.published]


def test_stable_stages_use_no_unreviewed_construction():
    protocol = hs.FedAvg(rounds=1, cohort=3)
    for name, evidence in list_entries("stages"):
        if evidence.maturity == "stable":
            stage = pairwise_components.build("stages", name)
            assert bool(list_unreviewed(protocol, stage)) == evidence.needs_published_variant, name
            assert not list_unreviewed(protocol, select_published(stage)), name


def test_stable_vertical_protocols_use_no_unreviewed_construction():
    for name, evidence in list_entries("protocols"):
        if evidence.maturity == "stable" and recipes.get_family(name) == "vertical":
            protocol = registry.find("protocols", name)()
            assert bool(list_unreviewed(protocol, hs.mean())) == evidence.needs_published_variant, name
            assert not list_unreviewed(select_published(protocol), hs.mean()), name


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "stable"),
        ({"oracle": "definition"}, "stable"),
        ({"oracle": "own"}, "experimental"),
        ({"oracle": "properties"}, "experimental"),
        ({"network": ""}, "experimental"),
        ({"reservation": "It never ran on a phone."}, "experimental"),
        ({"shortfall": "It loses to training alone."}, "experimental"),
    ],
)
def test_each_criterion_is_necessary(changes, expected):
    fields = {"names": ("a",), "oracle": "outside", "compared_with": "b", "test": "c", "network": WITH_CRASHES}
    assert Evidence(**fields | changes).maturity == expected


def test_page_has_every_entry_and_recommends_only_stable_ones():
    assert set(maturity.TITLES) == {*registry.GROUPS, FEATURES} == set(load_evidence())
    page = maturity.render()
    for group in registry.GROUPS:
        assert all(f"`{name}`" in page for name, _ in list_entries(group))

    advice = page.partition("## Where to start")[2].partition("## ")[0]
    for name in re.findall(r"`(\w+)`", advice):
        assert (find_evidence("protocols", name) or find_evidence("stages", name)).maturity == "stable"
