"""The table of defaults fills the settings that a plan leaves open, whatever its line ``defaults`` says."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.core.pipeline import stages
from hansa.plan import parse
from hansa.plan.defaults import conditions, filling
from hansa.plan.defaults.table import DEFAULTS, Default
from hansa.plan.plan import format_resolved
from hansa.privacy import PrivacyBudget

STAGES = """
protocol = {{ name = "fedavg", cohort = 4 }}
learner = {{ name = "softmax" }}
aggregation = [{{ name = "clip", clip_norm = 1.0 }}, {{ name = "secure_sum"{settings} }}]
"""
PLANS = {
    "logistic": (
        'protocol = "fedavg"\nlearner = "softmax"',
        lambda **fields: hs.Plan(hs.FedAvg(), hs.learners.Softmax(), **fields),
    ),
    "trees": (
        'protocol = "boosting"\nlearner = "boosted_trees"\naggregation = [{ name = "secure_sum" }]',
        lambda **fields: hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum(), **fields),
    ),
}


@pytest.fixture
def row_for_bits(monkeypatch):
    rows = (Default("aggregation", ("secure_sum",), {"bits": 24}),)
    monkeypatch.setattr(filling, "DEFAULTS", DEFAULTS._replace(rows=rows))


@pytest.mark.parametrize(("settings", "bits"), [("", 24), (", bits = 16", 16), (", bits = 32", 32)])
def test_a_stage_in_a_file_gets_the_values_that_its_table_lacks(row_for_bits, settings, bits):
    plan, _ = parse(STAGES.format(settings=settings), {})
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]


@pytest.mark.parametrize(("settings", "bits"), [({}, 24), ({"bits": 16}, 16), ({"bits": 32}, 32)])
def test_a_stage_object_gets_the_values_that_it_was_not_given(row_for_bits, settings, bits):
    aggregation = hs.clip(1.0) | hs.secure_sum(**settings)
    plan = hs.Plan(hs.FedAvg(cohort=4), hs.learners.Softmax(), aggregation)
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]


def test_each_row_names_known_conditions():
    assert [name for row in DEFAULTS.rows for name in row.when if not hasattr(conditions, name)] == []


@pytest.mark.parametrize("name", PLANS)
@pytest.mark.parametrize("defaults", ["0.8", "0.5"])
def test_the_line_defaults_changes_nothing(name, defaults):
    text, make = PLANS[name]
    plain, _ = parse(f'target = "ill"\n{text}', {})
    from_file, _ = parse(f'defaults = "{defaults}"\ntarget = "ill"\n{text}', {})

    assert plain.preparation["standardize"] == "auto"
    for plan in (from_file, make(target="ill", defaults=defaults), make(target="ill")):
        assert plan == plain
        assert plan.digest == plain.digest
        assert format_resolved(plan) == format_resolved(plain)


@pytest.mark.parametrize(
    ("lines", "loss"),
    [
        ('preparation.task = "regression"', "squared_error"),
        ('data.source = "csv:a.csv?target=y&task=regression"', "squared_error"),
        ('target = "Y"\ndata.source = "csv:a.csv?target=y&task=regression"', "squared_error"),
        ('target = "z"\ndata.source = "csv:a.csv?target=y&task=regression"', "log_loss"),
        ('variables.y = "x > 1"\ndata.source = "csv:a.csv?target=y&task=regression"', "log_loss"),
        ('preparation = { task = "regression", exposure = "years" }', "poisson"),
        ('format = "hansa.plan/2"\ndata.source = "csv:a.csv?target=y&task=regression"', "log_loss"),
    ],
)
def test_trees_get_the_loss_of_the_stated_task_unless_the_plan_is_stored(lines, loss):
    plan, _ = parse(f'{lines}\nprotocol = "boosting"\nlearner = "boosted_trees"', {})
    assert plan.learner.loss == loss


def make_parts(**parts):
    """Return the arguments of a plan on a table, with these parts in place of its own."""
    own_parts = {"protocol": hs.FedAvg(rounds=3), "learner": hs.learners.Softmax(), "aggregation": hs.mean()}
    return {**own_parts, "target": "outcome", **parts}


@pytest.mark.parametrize(
    "parts",
    [
        {"learner": hs.learners.MLP()},
        {"learner": hs.learners.Softmax(epochs=2)},
        {"protocol": hs.FedAvg(rounds=100)},
        {"aggregation": hs.clip(5.0) | hs.secure_sum()},
        {"protocol": hs.FederatedGBDT(), "learner": hs.learners.BoostedTrees(), "aggregation": hs.secure_sum()},
    ],
    ids=["other learner", "same learner", "protocol", "aggregation", "trees"],
)
def test_a_part_that_replaces_another_gets_its_defaults(parts):
    plan = hs.Plan(**make_parts())
    assert replace(plan, **parts) == hs.Plan(**make_parts(**parts))


def test_a_budget_that_is_added_gets_its_defaults():
    budget = PrivacyBudget(epsilon=3.0)
    plan = replace(hs.Plan(**make_parts()), privacy=budget)
    assert plan.privacy == hs.Plan(**make_parts(privacy=budget)).privacy


def test_a_changed_part_of_a_stored_plan_gets_no_later_default(monkeypatch):
    stored, _ = parse(format_resolved(hs.Plan(**make_parts())), {})
    rows = (Default("protocol", ("fedavg", "fedprox"), {"quorum": 0.123}),)
    monkeypatch.setattr(filling, "DEFAULTS", DEFAULTS._replace(rows=rows))

    longer = replace(stored, protocol=replace(stored.protocol, rounds=9))
    assert longer.protocol.quorum == stored.protocol.quorum
    assert replace(stored, protocol=hs.FedProx(rounds=9)).protocol.quorum == 0.123
