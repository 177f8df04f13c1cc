"""A run that trains several penalties side by side, and chooses among them on validation rows."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.linear_model import Ridge

import hansa as hs
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.core.examples import Examples, Shard, make_empty_like
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import PlanError
from hansa.horizontal.engine.penalty_choice import _split
from hansa.learners.numpy.penalties import measure_losses, train_side_by_side

PENALTIES = (0.001, 0.3, 30.0)


@pytest.mark.parametrize("kind", ["mse", "logistic", "softmax"])
def test_models_side_by_side_equal_separate_ones(kind):
    rng = np.random.default_rng(0)
    y = {"mse": rng.normal(size=(50, 2)), "logistic": rng.integers(2, size=(50, 3)), "softmax": np.arange(50) % 3}[kind]
    data = Examples(rng.normal(size=(50, 4)), y, weights=rng.random(50))
    settings = {"optimizer": hs.learners.SGD(0.02), "batch_size": 16, "dtype": "float64"}
    learner = hs.learners.Softmax(**settings) if kind == "softmax" else hs.learners.Linear(loss=kind, **settings)
    start = learner.init(Key.root(0), data)
    network = learner.network(start)
    models = rng.normal(size=(3, start.size))

    for engine in ("batched", "book"):
        trainer = replace(learner, engine=engine)
        deltas, _ = train_side_by_side(trainer, network, models, PENALTIES, data, LocalWork(), Key.root(1))
        for model, penalty, delta in zip(models, PENALTIES, deltas, strict=True):
            alone = replace(learner, l2=penalty).fit(start.replaced(model), data, LocalWork(), Key.root(1))
            np.testing.assert_allclose(delta, alone.delta.array, atol=1e-12)

    expected = [learner.evaluate(start.replaced(model), data)["loss"] for model in models]
    np.testing.assert_allclose(measure_losses(learner, network, models, data), expected)


def make_plan(protocol=None, **fields):
    learner = hs.learners.Linear(hs.learners.SGD(0.05), batch_size=1000, l2=PENALTIES)
    return hs.Plan(protocol or hs.FedAvgM(rounds=80, cohort=3, momentum=0.8), learner, **fields)


@pytest.mark.slow
@pytest.mark.parametrize(("signal", "best"), [(3.0, 0.001), (0.0, 30.0)])
def test_result_is_the_ridge_regression_of_all_training_rows_with_the_best_penalty(signal, best):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(300, 40))
    y = signal * x[:, 0] + rng.normal(size=300) / 3
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=3)
    run = hs.simulate(make_plan(aggregation=hs.clip(100.0) | hs.secure_sum()), data)

    train_x = np.concatenate([data.shard(site).train.x for site in range(3)])
    train_y = np.concatenate([data.shard(site).train.y for site in range(3)])
    expected = Ridge(best * len(train_x) / 2).fit(train_x, train_y)
    np.testing.assert_allclose(run.params["weight"], expected.coef_[None], atol=2e-3)
    assert f"Penalty: l2 = {best:g}, which had the lowest loss" in run.summary()


def split(x, persons=None):
    train = Examples(x, np.zeros(len(x)), persons=persons)
    recipe = {"columns": ["a", "b"], "reading": {"codebook": {"a": {}, "b": {}}}}
    shard = Shard(train, make_empty_like(train), output_checker=NEW_NODE_CHECKER, recipe=recipe)
    return _split(shard, Key.root(0))


def test_validation_rows_keep_persons_together_and_pass_the_rules():
    x = np.random.default_rng(0).normal(size=(300, 2))
    fitted, validation = split(x, persons=np.arange(300) // 3)
    assert len(set(validation.persons)) >= NEW_NODE_CHECKER.min_rows
    assert set(validation.persons).isdisjoint(fitted.persons)

    _, of_few_people = split(x, persons=np.arange(300) // 40)
    assert not len(of_few_people)

    # A flag that one person of a part has would reveal that person's target.
    for first in range(0, 40, 2):
        x[:, 1] = np.isin(np.arange(300), [first, first + 1])
        assert all(part.x[:, 1].sum() != 1 for part in split(x))


@pytest.mark.parametrize(
    "fields",
    [
        {"protocol": hs.FedProx(rounds=2, cohort=3)},
        {"aggregation": hs.median()},
        {"privacy": hs.privacy.PrivacyBudget(epsilon=3.0, unit="example")},
    ],
)
def test_a_plan_that_cannot_choose_is_refused(fields):
    with pytest.raises(PlanError, match="set l2 to one number"):
        make_plan(**fields)
