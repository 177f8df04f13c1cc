"""The evaluation of a private run: its accounting, its noise, and that a site answers it once."""

import dp_accounting as dp
import numpy as np
import pytest
from msgspec.structs import replace
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.aggregation.dp.further_sum import FurtherSum
from hansa.core.examples import Examples, Shard
from hansa.core.patterns.progress import list_assessments
from hansa.core.protocol import Withdraw, get_protocol_facts
from hansa.core.rng import Key
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError
from hansa.horizontal.engine.noised_evaluation import NoisedEvaluator, NoisedScoresTask
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.privacy.claims import list_claims
from hansa.privacy.renyi_filter import ORDERS
from hansa.testing import FakeParty, laws

KINDS = ("trees", "dp-sgd", "central", "distributed")


def make_plan(kind, epsilon=4.0, share=0.2):
    unit = "example" if kind in ("trees", "dp-sgd") else "client"
    budget = PrivacyBudget(epsilon, unit=unit, population=120 if unit == "client" else None, evaluation_share=share)
    if kind == "trees":
        trees = hs.learners.BoostedTrees(max_depth=2, max_bins=8, learning_rate=0.5, classes=2)
        return hs.Plan(hs.FederatedGBDT(rounds=3, ranges=((-2.0, 2.0),)), trees, hs.secure_sum(), privacy=budget)
    if kind == "dp-sgd":
        return hs.Plan(hs.FedAvg(rounds=3, cohort=3), hs.learners.Softmax(batch_size=200), privacy=budget)

    aggregation = hs.clip(1.0) | (hs.mean("uniform") if kind == "central" else hs.secure_sum())
    return hs.Plan(hs.FedAvg(rounds=3, cohort=60, quorum=0.9), hs.learners.Softmax(), aggregation, privacy=budget)


def make_data(kind, rows=6000):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(rows, 2)).astype(np.float32)
    y = (x.sum(axis=1) + rng.normal(size=rows) > 0).astype(int)
    return hs.data.arrays(x, y).partition(hs.data.IID(), parties=3 if kind in ("trees", "dp-sgd") else 120)


def get_evaluator(plan):
    return NoisedEvaluator.of(plan.protocol, plan.learner, plan.aggregation)


def describe_training(kind, plan):
    """Return the library's event for the noise that the plan's training really adds."""
    if kind == "trees":
        noise = plan.protocol._make_noise(plan.learner)
        return dp.SelfComposedDpEvent(dp.GaussianDpEvent(noise.deviation(1, 1) / 2**0.5), noise.answers)
    if kind == "dp-sgd":
        event = plan.learner.privacy_event(2000)
        step = dp.PoissonSampledDpEvent(event.probability, dp.GaussianDpEvent(event.multiplier))
        return dp.SelfComposedDpEvent(step, 3 * event.steps)

    stages = hs.aggregation.stages(plan.aggregation)
    if kind == "central":
        return dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(0.5, dp.GaussianDpEvent(stages[2].noise_multiplier)), 3)
    return dp.SelfComposedDpEvent(dp.GaussianDpEvent(stages[1].noise_multiplier), 2)  # two turns in three rounds


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "share"), [(1.0, 0.2), (4.0, 0.5)])
@pytest.mark.parametrize("kind", KINDS)
def test_the_stated_epsilon_covers_training_and_evaluation(kind, epsilon, share):
    plan, _ = parse(make_plan(kind, epsilon, share).to_toml(), {})
    assert plan.digest == make_plan(kind, epsilon, share).digest

    evaluation = dp.GaussianDpEvent(get_evaluator(plan).evaluation.release.multiplier)
    whole_run = dp.ComposedDpEvent([describe_training(kind, plan), evaluation])
    true_epsilon = dp.pld.PLDAccountant(value_discretization_interval=5e-4).compose(whole_run).get_epsilon(1e-5)

    (claim,) = list_claims(plan)
    assert true_epsilon - 1e-5 <= claim.epsilon <= epsilon
    assert true_epsilon > 0.98 * claim.epsilon
    assert f"{share:.0%} of the budget" in claim.note

    expense = summary_of(plan).expense
    assert (expense.epsilon, expense.final_round) == (claim.epsilon, get_evaluator(plan).round)
    if claim.unit == "client":
        true_curve = dp.rdp.RdpAccountant(ORDERS).compose(whole_run).rdp
        assert expense.whole
        assert (np.array(expense.divergences) >= true_curve * (1 - 1e-9)).all()

        replacing = dp.pld.PLDAccountant(dp.NeighboringRelation.REPLACE_ONE, 1e-3).compose(whole_run)
        assert claim.replace_epsilon == pytest.approx(replacing.get_epsilon(1e-5), rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_reports_an_interval_around_the_true_score(kind):
    run = hs.simulate(make_plan(kind, epsilon=9.0), make_data(kind), progress=False)
    (result,) = run.assessments
    fresh = make_data("trees", 30_000).shard(0).train
    output = run.plan.learner.predict(run.params, fresh.x)

    low, high = result.interval
    assert result.is_noised
    assert 0.5 < low < roc_auc_score(fresh.y, output if output.ndim == 1 else np.diff(output)) < high
    assert (result.rows, result.sites) == (0, 3 if kind in ("trees", "dp-sgd") else 0)


@pytest.mark.slow
@pytest.mark.parametrize("learner", ["boosted_trees", "linear", "mlp"])
def test_a_regression_is_scored_in_the_units_of_its_target(tmp_path, learner):
    rng = np.random.default_rng(0)
    dose = rng.uniform(0, 10, 9000)
    level = 100 + 8 * dose + rng.normal(0, 10, 9000)
    np.savetxt(tmp_path / "rows.csv", np.c_[dose, level], "%.3f", ",", header="dose,level", comments="")
    (tmp_path / "plan.toml").write_text(f"""
        target = "level"
        preparation = {{ task = "regression" }}
        protocol = {{ name = "{"boosting" if learner == "boosted_trees" else "fedavg"}", rounds = 10 }}
        learner = {{ name = "{learner}" }}
        data = {{ source = "csv:rows.csv", partition = "iid", parties = 3 }}
        codebook = {{ dose = {{ range = [0, 10] }}, level = {{ range = [60, 220] }} }}
        privacy = {{ epsilon = 8 }}
    """)
    run = hs.simulate(hs.Plan.load(tmp_path / "plan.toml"), progress=False)
    low, high = run.assessments[0].interval
    assert 0.5 < low < run.metrics["test_r2"] < high < 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_sum_has_the_noise_that_is_accounted_and_reported(kind, monkeypatch):
    totals = []
    collect = FurtherSum.collect

    async def record(*arguments):
        totals.append(await collect(*arguments))
        return totals[-1]

    monkeypatch.setattr(FurtherSum, "collect", record)
    monkeypatch.setattr(NoisedEvaluator, "_select_rows", lambda _, data: data.test.subset(np.arange(0)))
    plan = make_plan(kind)
    run = hs.simulate(plan, make_data(kind, 1200), progress=False)

    (total,) = totals
    assert total.values.std() == pytest.approx(total.std, rel=0.15)
    assert total.std >= get_evaluator(plan).evaluation.release.multiplier
    assert "drowns" in run.assessments[0].caveats[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["trees", "dp-sgd"])
def test_a_client_answers_once_also_after_a_restart(kind):
    plan = make_plan(kind)
    data = make_data(kind, 600)
    run = laws.survives_replay(plan, data) if kind == "dp-sgd" else hs.simulate(plan, data, progress=False)

    name = data.names[0]
    client = plan.protocol.roles(plan.learner, plan.aggregation)["client"]
    me = FakeParty(
        name, received=[("server", NoisedScoresTask(99, run.params))], data=data.shard(0), saved=run.states[name]
    )
    me.run(client.program)
    assert me.sent == [("server", Withdraw(get_evaluator(plan).round, "MessageRefused"))]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["trees", "dp-sgd"])
def test_a_run_that_is_interrupted_in_its_evaluation_keeps_its_model(kind):
    plan = make_plan(kind)
    data = make_data(kind, 600)
    run = laws.resumes_identically(plan, data)

    def refuse(to, message):
        return [(to, Withdraw(message.round, "MessageRefused"))] if to in data.names else []

    before_last = replace(run.states["server"], round=2)
    example = Shard(data.example, data.example)
    me = FakeParty("server", answer=refuse, data=example, roster={"client": data.names}, saved=before_last)
    assert me.run(plan.protocol.roles(plan.learner, plan.aggregation)["server"].program) == run.params
    assert "answer only once" in list_assessments(me.sent[-1][1])[0].caveats[0]


def test_a_person_with_a_training_row_is_not_evaluated():
    plan = make_plan("dp-sgd")
    rows = Examples(np.ones((4, 2), np.float32), np.array([0, 0, 0, 1]), persons=np.array([1, 1, 1, 2]))
    params = plan.learner.init(Key.root(0), rows)

    def sum_scores(test):
        return get_evaluator(plan).sum_scores(params, Shard(rows.subset(np.array([0])), rows.subset(np.array(test))))

    assert sum_scores([3]).any()
    np.testing.assert_array_equal(sum_scores([1, 2, 3]), sum_scores([3]))


def read_plan(protocol='name = "fedavg"', privacy=""):
    tables = f'[protocol]\n{protocol}\ncohort = 3\n[learner]\nname = "mlp"\n[privacy]\nepsilon = 2\n{privacy}'
    return parse(tables, {})[0]


def test_a_private_plan_evaluates_by_default():
    assert get_protocol_facts(read_plan().protocol).noised_evaluation.release.share == 0.2
    assert get_evaluator(read_plan(privacy="evaluation_share = 0")) is None
    assert get_evaluator(read_plan('name = "fedavg"\nevaluation.parties = 0')) is None


def test_a_share_that_cannot_be_used_is_rejected_unless_it_is_the_default():
    stopping = 'name = "fedavg"\nstop.patience = 2'
    assert get_evaluator(read_plan(stopping)) is None
    with pytest.raises(ConfigError, match="set evaluation_share = 0"):
        read_plan(stopping, "evaluation_share = 0.1")
    with pytest.raises(ConfigError, match="between 0 and"):
        read_plan(privacy="evaluation_share = 0.9")
