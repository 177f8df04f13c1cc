"""A driver's calls give what Hansa's own protocols, or plain NumPy, give."""

import threading

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.privacy import PrivacyBudget
from hansa.simulation import Crash, FaultPlan
from hansa.simulation.simulate import try_simulate
from tests.driver.iris import LEARNER, LENGTH, iris


def average(fed):
    model = fed.initial_model()
    for _ in range(fed.rounds):
        model = fed.train(model).model
    return model


def drive(main, aggregation=None, *, learner=LEARNER, privacy=None, rounds=3, **settings):
    plan = hs.Plan(hs.Driven(main=main, rounds=rounds, **settings), learner, aggregation or hs.mean(), privacy=privacy)
    return try_simulate(plan, iris())


AGGREGATIONS = {
    "mean": hs.mean(),
    "median": hs.median(),
    "error feedback": hs.top_k(0.3) | hs.mean(),
    "secure sum": hs.clip(5.0) | hs.secure_sum(weights="uniform"),
}


@pytest.mark.parametrize("name", AGGREGATIONS)
def test_loop_of_train_equals_fedavg(name):
    cohort, weights = (4, "uniform") if name == "secure sum" else (3, "examples")
    expected = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=cohort), LEARNER, AGGREGATIONS[name]), iris())
    run = drive(average, AGGREGATIONS[name], cohort=cohort, weights=weights).raise_if_failed()

    np.testing.assert_allclose(run.params.flat, expected.params.flat, atol=1e-6)
    assert [record.round for record in run.history] == [0, 1, 2, 3]
    assert run.metrics["train_loss"] == pytest.approx(expected.metrics["train_loss"], rel=1e-4)


@pytest.mark.parametrize("visibility", ["replies", "sums"])
def test_evaluation_equals_that_of_the_pooled_test_rows(visibility):
    results = []

    def main(fed):
        model = average(fed)
        test = iris().central_test
        results.extend([fed.evaluate(model), fed.evaluate_locally(model, test.x, test.y)])
        fed.log({"own": 1}, other=np.float32(2))
        return model

    run = drive(main, visibility=visibility).raise_if_failed()
    federated, pooled = results

    assert set(pooled) == {"loss", "accuracy", "f1"}
    assert federated.metrics == pytest.approx(pooled, rel=1e-5)
    assert federated.examples == len(iris().central_test)
    assert run.metrics["party_f1"] == pytest.approx(run.metrics["test_f1"])
    assert (run.metrics["own"], run.metrics["other"]) == (1, 2)
    np.testing.assert_allclose(run.params.flat, drive(average).params.flat, atol=1e-5)
    if visibility == "sums":
        with pytest.raises(ConfigError, match="visibility"):
            federated.parties  # noqa: B018


def test_each_party_trains_with_its_own_settings():
    learner = hs.learners.Softmax(batch_size=1000)
    results = []

    def main(fed):
        model = fed.initial_model()
        own = {fed.parties[0]: {"epochs": 4, "proximal": 0.5}}
        results.extend([model, fed.train(model, settings={"lr_scale": 0.1}, per_party=own, return_updates=True)])

    drive(main, learner=learner).raise_if_failed()
    model, result = results

    works = [LocalWork(1, epochs=4, proximal=0.5, lr_scale=0.1), *[LocalWork(1, lr_scale=0.1)] * 3]
    for index, (update, work) in enumerate(zip(result.updates.values(), works, strict=True)):
        expected = learner.fit(model, iris().shard(index).train, work, Key.root(0))
        np.testing.assert_allclose(update.delta, expected.delta.array, atol=1e-6)
        assert (update.weight, update.metrics["loss"]) == pytest.approx((expected.weight, expected.scalars["loss"]))


@pytest.mark.parametrize("visibility", ["replies", "sums"])
def test_queries_between_rounds_equal_their_own_plans(visibility):
    queries = {"b": Statistics(columns=(LENGTH,)), "a": Statistics(columns=("petal width (cm)",))}
    answers = {}

    def main(fed):
        answers["b"] = fed.query("b")
        model = average(fed)
        answers["a"] = fed.query("a")
        assert fed.query("b")["mean"] == answers["b"]["mean"]
        return model

    drive(main, queries=queries, visibility=visibility).raise_if_failed()

    for name, query in queries.items():
        expected = hs.simulate(hs.Plan(Analysis(query=query)), iris()).results["server"]
        assert answers[name]["mean"] == pytest.approx(expected["mean"])
        assert answers[name]["count"] == expected["count"]


def test_plan_of_queries_needs_no_learner():
    def main(fed):
        fed.log(length=fed.query("length")["mean"][LENGTH])

    plan = hs.Plan(hs.Driven(main=main, queries={"length": Statistics(columns=(LENGTH,))}))
    run = hs.simulate(plan, iris())

    assert run.params is None
    assert run.metrics["length"] == pytest.approx(5.8433, abs=1e-4)


def test_sample_takes_a_count_or_a_fraction_with_a_minimum():
    samples = []

    def main(fed):
        samples.extend([fed.sample(), fed.sample(3), fed.sample(fraction=0.6), fed.sample(fraction=0.1, at_least=3)])

    drive(main).raise_if_failed()
    assert [len(set(sample)) for sample in samples] == [4, 3, 2, 3]


@pytest.mark.slow
def test_budget_gives_the_noise_and_the_epsilon_of_fedavg():
    budget = PrivacyBudget(epsilon=3, population=4)
    expected = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=4, quorum=1.0), LEARNER, privacy=budget), iris())
    run = drive(average, privacy=budget).raise_if_failed()

    assert run.plan.protocol.visibility == "noised"
    assert run.plan.aggregation == expected.plan.aggregation
    assert run.metrics["epsilon"] == expected.metrics["epsilon"]
    assert "train_loss" not in run.metrics


@pytest.mark.parametrize(
    ("settings", "contributors"), [({"quorum": 0.5}, 3), ({"missed_quorum": "skip"}, 0), ({}, None)]
)
def test_dropout_follows_the_quorum(settings, contributors):
    results = []

    def main(fed):
        model = fed.initial_model()
        results.extend([fed.train(model), fed.evaluate(model)])

    absent = iris().names[1]
    plan = hs.Plan(hs.Driven(main=main, rounds=1, **settings), LEARNER)
    run = try_simulate(plan, iris(), faults=FaultPlan(crashes=(Crash(absent, 0.0),)))

    if contributors is None:
        assert run.status == "failed" and absent in run.cause
    else:
        trained, evaluated = results
        assert len(trained.contributors) == len(evaluated.parties) == contributors
        assert absent in trained.failures and absent in evaluated.failures


MISTAKES = {
    "rounds": ({"rounds": 1}, lambda fed, model: [fed.train(model), fed.train(model)]),
    "evaluations": ({"evaluations": 0}, lambda fed, model: fed.evaluate(model)),
    "protocol.queries": ({}, lambda fed, model: fed.query("ages")),
    "lr_scale": ({}, lambda fed, model: fed.train(model, settings={"lr": 0.1})),
    "reads no config": ({}, lambda fed, model: fed.train(model, settings={"config": {"lr": 0.1}})),
    "unknown party": ({}, lambda fed, model: fed.train(model, ["nobody"])),
    "return_updates": ({}, lambda fed, model: fed.train(model).updates),
    "NaN": ({}, lambda fed, model: fed.train(model + np.full(model.size, np.nan))),
    "restore": ({}, lambda fed, model: fed.checkpoint(model)),
    "expected a model": ({}, lambda fed, model: model.flat),
    "ZeroDivisionError": ({}, lambda fed, model: 1 / 0),
    "clip_norm": ({"visibility": "sums"}, lambda fed, model: fed.train(model, settings={"lr_scale": 1e6})),
    "single updates": ({"visibility": "sums"}, lambda fed, model: fed.train(model, return_updates=True)),
    "chooses the parties": ({"visibility": "sums"}, lambda fed, model: fed.train(model, fed.parties[:3])),
    "some of the parties": ({"visibility": "sums"}, lambda fed, model: fed.evaluate(model, fed.parties[:3])),
    "own settings": ({"visibility": "sums"}, lambda fed, model: fed.train(model, per_party={fed.parties[0]: {}})),
}


@pytest.mark.slow(except_for=["some of the parties"])
@pytest.mark.parametrize("words", MISTAKES)
def test_mistake_ends_the_run_and_the_driver(words):
    settings, mistake = MISTAKES[words]
    run = drive(lambda fed: mistake(fed, fed.initial_model()), **settings)

    assert run.status == "failed" and words in run.cause
    assert "hansa driver" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize(
    ("aggregation", "settings", "words"),
    [
        (hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0), {}, "driver's own machine"),
        (hs.mean(), {"visibility": "noised"}, "privacy"),
        (hs.median(), {"visibility": "sums"}, "secure_sum"),
        (hs.clip(1.0) | hs.skellam(1.0) | hs.secure_sum(), {"evaluations": 2}, "evaluations"),
    ],
)
def test_plan_that_the_parties_could_not_enforce_is_rejected(aggregation, settings, words):
    with pytest.raises(PlanError, match=words):
        hs.Plan(hs.Driven(main=average, rounds=3, **settings), LEARNER, aggregation)
