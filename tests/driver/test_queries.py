"""A driver's queries have the answers of stand-alone analyses, and meet the same checks."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Contingency, Histogram, Quantiles, Regression, Statistics
from hansa.cli.plan_summary import explanation
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.audit_log.activity import LogIndex
from hansa.deployment.audit_log.reader import records
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.guard.ledger.freezing import require_not_frozen
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.guard.policy.query_checks import count_queries
from hansa.deployment.guard.policy.table import PolicyRule
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.hub.resuming.constraints import find_constraint
from hansa.deployment.store import Database
from hansa.deployment.wire.api import Done, Revoke
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import PlanSummary, summary_of
from hansa.deployment.worker import setup
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import PLAN, Binding
from hansa.deployment.worker.description import describe
from hansa.driver import api
from hansa.driver.runners import ThreadRunner
from hansa.errors import ConfigError, DataError, PolicyRefused
from hansa.learners import Softmax
from hansa.plan import DataSpec
from hansa.testing.interception import attempted_anew
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.driver.in_process import COORDINATOR, OWNER, read_review, table_federation, write_table

FOUR = ("a", "b", "c", "d")
SECURE = hs.clip(1.0) | hs.secure_sum()
QUERIES = {"ages": Statistics(("age",)), "doses": Histogram("dose", (5.0,))}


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


@pytest.mark.slow
def test_queries_and_training_share_the_plans_cohort(tmp_path):
    data = DataSpec(write_table(tmp_path / "table.csv"), partition=hs.data.IID(), parties=3)
    study = {"data": data, "cohort": {"dosed": "dose > 3"}, "variables": {"decades": "age / 10"}, "target": "sick"}
    query = Statistics(("decades",))

    run = hs.simulate(replace(make_plan({"ages": query}), **study, features=["dose", "city"]))

    asked_alone = hs.simulate(hs.Plan(Analysis(query=query), aggregation=SECURE, **study)).results["server"]
    assert str(run.states["server"].answers["ages"]) == str(asked_alone)
    assert "dosed" in str(asked_alone)

    # FedAvg would agree on scales, unlike a driver.
    unscaled = {"features": ["dose", "city"], "preparation": {"standardize": "none"}}
    trained_alone = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), Softmax(), **study, **unscaled))
    np.testing.assert_allclose(run.params.flat, trained_alone.params.flat, atol=1e-6)


@pytest.mark.parametrize("rounds", [0, 1])
def test_each_query_is_checked_before_the_run(tmp_path, rounds):
    data = hs.data.load(write_table(tmp_path / "table.csv"), target="sick", missing="mean")
    plan = make_plan({**QUERIES, "typo": Statistics(("agee",))}, rounds)
    with pytest.raises(ConfigError, match="agee"):
        hs.simulate(plan, data.partition(hs.data.IID(), parties=3))


@pytest.mark.slow
def test_new_attempt_repeats_a_query_of_several_rounds(tmp_path):
    """The parties have answered everything, but the coordinator has lost their replies."""
    table = hs.data.load(write_table(tmp_path / "table.csv"), target="sick", missing="mean")
    data = table.partition(hs.data.IID(), parties=3)
    plan = make_plan()
    first = hs.simulate(plan, data)

    client_states = {name: first.states[name] for name in data.names}
    second = hs.simulate(replace(plan, protocol=attempted_anew(plan.protocol, client_states)), data)

    assert second.states["server"].answers["ages"]["mean"] == first.states["server"].answers["ages"]["mean"]
    np.testing.assert_allclose(second.params.flat, first.params.flat, atol=1e-6)


@pytest.mark.slow
def test_simulation_does_not_resume_on_other_cells(tmp_path):
    def load(seed):
        table = hs.data.load(write_table(tmp_path / f"{seed}.csv", seed), target="sick", missing="mean")
        return table.partition(hs.data.IID(), parties=3)

    hs.simulate(make_plan(), load(0), folder=tmp_path / "run")
    with pytest.raises(hs.errors.ResumeError, match="different data"):
        hs.simulate(make_plan(), load(1), folder=tmp_path / "run", resume=True)


def measure(plan, binding):
    return setup.measure_binding({**binding.plain({}), PLAN: [plan.to_toml(), []]})


def test_nodes_must_read_the_queried_columns_alike(tmp_path):
    source = write_table(tmp_path / "table.csv")
    options = {"target": "sick", "missing": "drop"}
    plan = replace(
        make_plan({"doses": Statistics(("dose",))}), preparation={"split_key": "none"}
    )  # exactly a fifth is held out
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
    budgets.query_history.release(run)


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
def test_differencing_between_a_driver_and_an_analysis_goes_to_the_owner(budgets, name, is_driver_first):
    analysis = hs.Plan(Analysis(query=QUERIES[name]), aggregation=SECURE)
    first, second = (make_plan(), analysis) if is_driver_first else (analysis, make_plan())

    begin(budgets, "1", first)
    assert budgets.query_history.update_request(make_offer("2", FOUR[:3]), summary_of(second))
    assert not budgets.query_history.update_request(make_offer("3"), summary_of(second))


def test_lost_database_refunds_no_query(tmp_path):
    with AuditLog(tmp_path / "audit", float) as audit, closing(Database(tmp_path / "lost.db")) as database:
        begin(DataBudgets(database, Policy, audit, float), "1", make_plan())

    with AuditLog(tmp_path / "audit", float) as audit, closing(Database(tmp_path / "new.db")) as database:
        ledger = Ledger(database, audit)
        ledger.merge_copies(frozenset())
        assert [query.columns for _, query in ledger.queries.about("hearts") if query.question] == [("age",), ("dose",)]


@pytest.mark.parametrize("setting", ["max_queries", "min_parties"])
def test_frozen_limit_refuses_only_a_driver_with_queries(setting):
    require_not_frozen(Policy(), [setting], make_offer("1"), summary_of(make_plan(queries={})))
    with pytest.raises(PolicyRefused):
        require_not_frozen(Policy(), [setting], make_offer("1"), summary_of(make_plan()))


def test_training_with_queries_resumes_only_with_its_parties():
    assert find_constraint(describe(make_plan(queries={}).to_toml())) is None
    assert not find_constraint(describe(make_plan().to_toml())).allows_leaving


def test_summary_stores_the_queries_only_if_there_are_any():
    summary = summary_of(make_plan())
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(summary), type=PlanSummary) == summary
    assert b"driver_queries" not in msgspec.msgpack.encode(summary.queries[0])


def test_explain_lists_each_query_with_its_settings():
    text = explanation(make_plan({**QUERIES, "median": Quantiles(("age",), q=(0.5,))})).text()
    assert 'ages (statistics: columns = ["age"]' in text
    assert 'median (quantiles: columns = ["age"], q = [0.5]' in text


@pytest.fixture
def answers(monkeypatch):
    """Run a coordinator's driver in this process, and collect the answers that it gets."""
    collected = {}

    def main(fed):
        collected.update({name: fed.query(name) for name in fed.config["queries"]})
        return ask_and_train(fed)

    monkeypatch.setattr(hs.Driven, "_launch", lambda *_: ThreadRunner(partial(api.run_function, main)))
    return collected


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [0, 2])
def test_nodes_show_answer_and_record_each_query(tmp_path, answers, rounds):
    plan = make_plan({"doses": Statistics(("dose",)), "outcomes": Histogram("target", (0.5,))}, rounds)

    async def scenario():
        async with table_federation(tmp_path, approval="manual") as fed:
            node = fed.nodes[OWNER]
            run = await fed.submit(plan.to_toml(), server=COORDINATOR, parties=fed.names)
            review = await read_review(fed, run)
            node.offers.approve(run)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

            history = node.budgets.ledger.queries.about(DATA)
            assert [query.columns for _, query in history if query.question] == [("dose",), ("sick", "target")]

            if rounds:
                fedavg = hs.Plan(hs.FedAvg(rounds=rounds, cohort=4, quorum=1.0), Softmax())
                alone = await fed.submit(fedavg.to_toml(), server=COORDINATOR, parties=fed.names)
                await read_review(fed, alone)
                node.offers.approve(alone)
                await fed.end(alone)
                np.testing.assert_allclose(fed.model(run).flat, fed.model(alone).flat, atol=1e-6)
            return run, review

    run, review = drive(scenario())

    doses = np.concatenate([np.genfromtxt(path, delimiter=",", names=True)["dose"] for path in tmp_path.glob("*.csv")])
    assert answers["doses"]["count"]["dose"] == np.isfinite(doses).sum()
    assert answers["doses"]["mean"]["dose"] == pytest.approx(np.nanmean(doses), rel=1e-12)

    index = LogIndex()
    for record in records(tmp_path / OWNER / "audit.log"):
        index.add(record.kind, record.time, record.fields)
    (terms,) = index.get_label(run).terms
    for text in ("doses (statistics:", 'columns = ["dose"]', 'outcomes (histogram: column = "target"'):
        assert text in review["who"] and text in terms.question


@pytest.mark.slow
def test_owner_decides_on_all_queries_after_a_site_has_left(tmp_path, answers):
    plan = make_plan().to_toml()

    async def scenario():
        async with table_federation(tmp_path, min_parties=2) as fed:
            await fed.run(plan, server=COORDINATOR, parties=fed.names)
            await fed.stop_node("node-1")
            await fed.caller.ask(Revoke("node-1"), Done)

            run = await fed.submit(plan, server=COORDINATOR, parties=list(fed.nodes))
            review = await read_review(fed, run)
            assert "age, dose at node-1" in " ".join(review.values())

            fed.nodes[OWNER].offers.approve(run)
            assert (await fed.end(run)).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_nodes_own_output_checker_judges_a_drivers_query(tmp_path, answers):
    """The owner has fewer than 30 rows in the first bin, but all sites together have more."""
    plan = make_plan({"young": Histogram("age", (28.0,))}, min_rows=30)

    async def scenario():
        async with table_federation(tmp_path, disclosure=DisclosureRules(scope="site")) as fed:
            await fed.run(plan.to_toml(), server=COORDINATOR, parties=fed.names)

    drive(scenario())
    assert "1 of the sites withheld" in str(answers["young"])


@pytest.mark.slow
def test_no_query_reads_a_table_that_changed_after_its_approval(tmp_path, answers):
    def change_and_load(entries, owns_data):
        write_table(tmp_path / f"{OWNER}.csv", seed=9)
        return loading.load_serialized(entries, owns_data)

    async def scenario():
        async with table_federation(tmp_path) as fed:
            fed.workers[OWNER]._load = change_and_load
            return await fed.end(await fed.submit(make_plan().to_toml(), server=COORDINATOR, parties=fed.names))

    assert drive(scenario()).status == "failed"
    assert not answers
    assert any(record.kind == "data-changed" for record in records(tmp_path / OWNER / "audit.log"))
