"""A driver's queries have the answers of stand-alone analyses, and meet the same checks."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Contingency, Histogram, Quantiles, Regression, Statistics
from hansa.cli.plan_summary import explanation
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.resuming.constraints import find_constraint
from hansa.deployment.machine.policy import Policy, RunRequest, check
from hansa.deployment.machine.policy.query_checks import count_queries
from hansa.deployment.machine.policy.rules import PolicyRule
from hansa.deployment.node.ledger.copies import Ledger
from hansa.deployment.node.ledger.freezing import require_not_frozen
from hansa.deployment.node.privacy_ledger import DataBudgets
from hansa.deployment.store import Database
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import PlanSummary, summary_of
from hansa.deployment.worker import setup
from hansa.deployment.worker.binding import PLAN, Binding
from hansa.errors import ConfigError, DataError, PolicyRefused
from hansa.learners import Softmax
from hansa.plan import DataSpec
from hansa.simulation.fingerprint import fingerprint
from tests.deployment.federation import ANYTHING

FOUR = ("a", "b", "c", "d")
SECURE = hs.clip(1.0) | hs.secure_sum()
QUERIES = {"ages": Statistics(("age",)), "doses": Histogram("dose", (5.0,))}


def write_table(path, seed=0, rows=160):
    """Write a table whose ``dose`` has gaps, and whose ``age`` float32 cannot hold."""
    rng = np.random.default_rng(seed)
    lines = ["age,dose,city,sick"]
    for row in range(rows):
        dose = "" if row % 8 == 0 else f"{rng.uniform(0, 10):.2f}"
        lines.append(f"{rng.uniform(20, 80):.10f},{dose},{rng.choice(['oslo', 'riga'])},{rng.choice(['no', 'yes'])}")
    path.write_text("\n".join(lines) + "\n")
    return f"csv:{path}"


def ask_and_train(fed):
    for name in fed.config["queries"]:
        fed.query(name)

    model = fed.initial_model() if fed.rounds else None
    for _ in range(fed.rounds):
        model = fed.train(model).model
    return model


def make_plan(queries=QUERIES, rounds=1, visibility="sums", **settings):
    protocol = hs.Driven(
        main=f"{__name__}:ask_and_train",
        config={"queries": list(queries)},
        queries=queries,
        rounds=rounds,
        visibility=visibility,
        **settings,
    )
    return hs.Plan(protocol, Softmax()) if rounds else hs.Plan(protocol)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "options", "codebook"),
    [
        (2, {"target": "sick", "missing": "mean", "standardize": "party"}, {}),
        (2, {"target": "sick", "missing": "drop"}, {"age": {"mean": 50.0, "deviation": 10.0}}),
        (0, {}, {}),  # without a target, this table yields no features
    ],
)
def test_answers_and_model_equal_those_of_stand_alone_plans(tmp_path, rounds, options, codebook):
    queries = {
        "means": Statistics(("age", "dose")),
        "table": Contingency("city", "sick"),
        "odds": Regression(("age", "city"), "sick", "logistic"),
    }
    data = DataSpec(write_table(tmp_path / "table.csv"), options=options, partition=hs.data.IID(), parties=3)

    def simulate(plan):
        return hs.simulate(replace(plan, data=data, codebook=codebook))

    run = simulate(make_plan(queries, rounds))
    for name, query in queries.items():
        alone = simulate(hs.Plan(Analysis(query=query), aggregation=SECURE))
        assert str(run.states["server"].answers[name]) == str(alone.results["server"])

    if rounds:
        alone = simulate(hs.Plan(hs.FedAvg(rounds=rounds, cohort=3), Softmax()))
        np.testing.assert_allclose(run.params.flat, alone.params.flat, atol=1e-6)


@pytest.mark.parametrize("rounds", [0, 1])
def test_each_query_is_checked_before_the_run(tmp_path, rounds):
    data = hs.data.load(write_table(tmp_path / "table.csv"), target="sick", missing="mean")
    plan = make_plan({**QUERIES, "typo": Statistics(("agee",))}, rounds)
    with pytest.raises(ConfigError, match="agee"):
        hs.simulate(plan, data.partition(hs.data.IID(), parties=3))


def test_simulation_does_not_resume_on_other_cells(tmp_path):
    fingerprints = set()
    for seed in (0, 1):
        data = hs.data.load(write_table(tmp_path / f"{seed}.csv", seed), target="sick", missing="mean")
        fingerprints.add(fingerprint(make_plan(), data.partition(hs.data.IID(), parties=3), hs.Simulation()))
    assert len(fingerprints) == 2


def measure(plan, binding):
    return setup.measure_binding({**binding.plain({}), PLAN: [plan.to_toml(), []]})


def test_nodes_must_read_the_queried_columns_alike(tmp_path):
    source = write_table(tmp_path / "table.csv")
    options = {"target": "sick", "missing": "drop"}
    plan = make_plan({"doses": Statistics(("dose",))})
    weighted = measure(plan, Binding(source, options={**options, "weight": "age"}))
    unweighted = measure(plan, Binding(source, options={**options, "drop": ["age"]}))

    assert unweighted.use.columns_by_query == (("dose",),)
    assert (unweighted.use.rows, unweighted.train_rows) == (160, 112)
    with pytest.raises(DataError, match="weight="):
        weighted.shape.require_same(unweighted.shape)


def test_node_rejects_a_query_of_lazy_data(tmp_path):
    assert "query" in measure(make_plan(), Binding(f"site:{tmp_path}")).reason


def check_policy(plan, **settings):
    policy = replace(ANYTHING, allowed_imports=("*",), **settings)
    check(policy, plan, RunRequest("run", plan.digest, "ada", "hearts", FOUR, server="a"))


def make_rule(*protocols, **settings):
    return PolicyRule(submitters=("ada",), data=("hearts",), protocols=protocols, **settings)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("protocols", ("driver",)),
        ("min_rows", 6),
        ("disclosure", DisclosureRules(columns=("age",))),
        ("max_rounds", 2),
        ("rules", (make_rule("analysis", approval="manual"), make_rule("*"))),
    ],
)
def test_policy_applies_to_each_query(setting, value):
    check_policy(make_plan(queries={}), **{setting: value})
    with pytest.raises(PolicyRefused, match=setting):
        check_policy(make_plan(), **{setting: value})


def test_policy_allows_queries_that_meet_it():
    check_policy(make_plan(min_rows=6), rules=(make_rule("driver", "analysis", min_rows=6, min_parties=4),))


def test_exact_queries_do_not_pass_a_privacy_budget():
    with pytest.raises(PolicyRefused, match="max_epsilon"):
        check_policy(make_plan(rounds=0), max_epsilon={"hearts": 5.0})


def make_offer(run, parties=FOUR):
    return Offer(run, 1, "", "", "", "ada", "hearts", {"client": parties}, {}, {}, 1.0)


@pytest.fixture
def budgets(tmp_path):
    policy = Policy(min_parties=2, max_queries={"hearts": 3})
    with closing(Database(tmp_path / "node.db")) as database, AuditLog(tmp_path / "audit", float) as audit:
        yield DataBudgets(database, lambda: policy, audit, float)


def begin(budgets, run, plan, parties=FOUR):
    offer = make_offer(run, parties)
    budgets.begin(offer, Start(run, 1, offer.roles), summary_of(plan))


def test_max_queries_counts_each_query_and_no_further_attempt(budgets):
    twice = make_plan({"first": QUERIES["ages"], "second": QUERIES["ages"]})
    begin(budgets, "1", twice)
    begin(budgets, "1", twice)
    with pytest.raises(PolicyRefused, match="max_queries = 3 does not allow 2 more"):
        begin(budgets, "2", twice)

    begin(budgets, "3", make_plan({"last": QUERIES["doses"]}))
    assert count_queries(budgets.ledger.queries.about("hearts")) == 3


@pytest.mark.parametrize("name", QUERIES)
@pytest.mark.parametrize("is_driver_first", [True, False])
def test_differencing_between_a_driver_and_an_analysis_is_refused(budgets, name, is_driver_first):
    analysis = hs.Plan(Analysis(query=QUERIES[name]), aggregation=SECURE)
    first, second = (make_plan(), analysis) if is_driver_first else (analysis, make_plan())

    begin(budgets, "1", first)
    with pytest.raises(PolicyRefused, match="the sum over 1 of them"):
        begin(budgets, "2", second, FOUR[:3])
    begin(budgets, "3", second)


def test_lost_database_refunds_no_query(tmp_path):
    with AuditLog(tmp_path / "audit", float) as audit, closing(Database(tmp_path / "lost.db")) as database:
        begin(DataBudgets(database, Policy, audit, float), "1", make_plan())

    with AuditLog(tmp_path / "audit", float) as audit, closing(Database(tmp_path / "new.db")) as database:
        ledger = Ledger(database, audit)
        ledger.merge_copies(frozenset())
        assert [query.columns for _, query in ledger.queries.about("hearts")] == [("age",), ("dose",)]


@pytest.mark.parametrize("setting", ["max_queries", "min_parties"])
def test_frozen_limit_refuses_only_a_driver_with_queries(setting):
    require_not_frozen(Policy(), [setting], make_offer("1"), summary_of(make_plan(queries={})))
    with pytest.raises(PolicyRefused):
        require_not_frozen(Policy(), [setting], make_offer("1"), summary_of(make_plan()))


def test_training_with_queries_resumes_only_with_its_parties():
    assert find_constraint(setup.describe(make_plan(queries={}).to_toml())) is None
    assert not find_constraint(setup.describe(make_plan().to_toml())).allows_leaving


def test_summary_stores_the_queries_only_if_there_are_any():
    summary = summary_of(make_plan())
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(summary), type=PlanSummary) == summary
    assert b"driver_queries" not in msgspec.msgpack.encode(summary.queries[0])


def test_explain_lists_each_query_in_the_standard_spelling():
    text = explanation(make_plan({**QUERIES, "median": Quantiles(("age",), q=(0.5,))})).text()
    assert 'ages (statistics: columns = ["age"]' in text
    assert 'median (quantiles: columns = ["age"], q = [0.5]' in text
