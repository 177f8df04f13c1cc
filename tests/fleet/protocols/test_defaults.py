"""A fleet learns at the defaults, and a simulation names the setting that holds it back."""

import math

import numpy as np
import pytest
from sklearn.linear_model import LinearRegression, LogisticRegression

import hansa as hs
from hansa.horizontal import Fleet
from hansa.learners.server_optimizers import ServerAdagrad, ServerSGD
from hansa.plan import parse


def draw_rows(task, count, rng, scale=1.0):
    x = rng.normal(size=(count, 8)).astype("float32")
    if task == "regression":
        return x, (scale * (0.3 * x.sum(axis=1) + rng.normal(0, 0.5, count))).astype("float32")

    if task == "classification":
        return x, (x[:, :4] + rng.gumbel(size=(count, 4)) / 2).argmax(axis=1)

    # Rare indicators need large weights, which few clipped updates do not reach.
    levels = rng.integers(30, size=count)
    labels = np.where(rng.random(count) < 0.6, levels % 10, rng.integers(10, size=count) // 4)
    return np.eye(30, dtype="float32")[levels], labels


def simulate(task, rounds=4, scale=1.0, learner=None, **settings):
    rng = np.random.default_rng(0)
    devices = {
        f"device-{number}": (*draw_rows(task, 20, rng, scale), *draw_rows(task, 5, rng, scale))
        for number in range(150 * rounds)
    }
    learner = learner or (hs.learners.Linear() if task == "regression" else hs.learners.Softmax())
    plan = hs.Plan(Fleet(population="app", rounds=rounds, cohort=150, **settings), learner)

    run = hs.simulate(plan, hs.data.from_parties(devices), progress=False, workers=1)
    return run, [np.concatenate(parts) for parts in zip(*devices.values(), strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [4, 10])
def test_a_classifier_comes_near_the_pooled_model(rounds):
    run, (x, y, test_x, test_y) = simulate("classification", rounds)
    assert run.metrics["test_accuracy"] > LogisticRegression().fit(x, y).score(test_x, test_y) - 0.05
    assert "no better than a constant" not in run.summary()

    plain, _ = simulate("classification", rounds, server_optimizer=ServerSGD(), max_loss=10.0)
    assert plain.metrics["test_loss"] > run.metrics["test_loss"] + 0.2
    assert "use an adaptive server_optimizer" in plain.summary()
    ratio = run.metrics["device_loss_standard_error"] / plain.metrics["device_loss_standard_error"]
    assert ratio == pytest.approx(2 * math.log(4) / 10, rel=0.2)


@pytest.mark.slow
def test_rare_indicators_get_advice_that_reaches_the_pooled_model():
    run, (x, y, test_x, test_y) = simulate("indicators", rounds=10)
    assert "raise the learner's epochs or learning_rate" in run.summary()
    assert "still falling, so raise the learning_rate of server_optimizer" in run.summary()
    assert run.metrics["constant_accuracy"] == np.bincount(test_y).max() / len(test_y)

    learner = hs.learners.Softmax(optimizer=hs.SGD(1.0))
    advised, _ = simulate("indicators", rounds=10, learner=learner, server_optimizer=ServerAdagrad(1.0, 0.8, 0.007))
    assert advised.metrics["test_accuracy"] > LogisticRegression().fit(x, y).score(test_x, test_y) - 0.05


@pytest.mark.slow
def test_a_regression_comes_near_the_pooled_model_and_its_loss_can_be_read():
    run, (x, y, test_x, test_y) = simulate("regression", rounds=5)
    pooled_loss = np.mean((LinearRegression().fit(x, y).predict(test_x) - test_y) ** 2)
    assert run.metrics["test_loss"] < pooled_loss + 0.1
    assert run.metrics["device_loss_standard_error"] < 0.08


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"server_optimizer": ServerSGD(300.0)}, "so lower the learning_rate of server_optimizer"),
        (
            {"server_optimizer": ServerSGD(1e-4)},
            "no better than a constant; the test loss is still falling, so raise",
        ),
        ({"max_loss": 50.0}, "lower max_loss from 50"),
        ({"scale": 10.0}, "scale the target to about 1, or raise max_loss"),
    ],
)
def test_the_summary_names_the_setting_at_fault(settings, advice):
    run, _ = simulate("regression", **settings)
    assert advice in run.summary()


def make_plan(learner='name = "softmax"', protocol="", tables=""):
    text = f"""
        protocol = {{ name = "fleet", population = "app", rounds = 8, cohort = 200{protocol} }}
        learner = {{ {learner} }}
        {tables}
    """
    return parse(text, {})[0]


@pytest.mark.parametrize(
    ("parts", "is_adaptive", "learning_rate"),
    [
        ({}, True, 0.3),
        ({"learner": 'name = "mlp"'}, True, 0.3),
        ({"learner": 'name = "linear"'}, True, 0.03),
        ({"learner": 'name = "mlp"', "tables": 'data = { source = "csv:homes.csv?target=price" }'}, True, 0.01),
        ({"learner": 'name = "softmax", optimizer = { name = "sgd", learning_rate = 0.1 }'}, True, 0.1),
        ({"protocol": ', server_optimizer = { name = "serversgd" }'}, False, 0.3),
        ({"protocol": ", min_separation = 1"}, False, 0.3),
        ({"protocol": ", differential_privacy = false"}, True, 0.3),
        ({"protocol": ", train = false"}, False, 0.1),
        ({"tables": 'inputs = { model = "run:0123456789abcdef" }'}, False, 0.1),
    ],
)
def test_only_a_new_model_with_open_settings_takes_longer_steps(parts, is_adaptive, learning_rate):
    plan = make_plan(**parts)
    assert isinstance(plan.protocol.server_optimizer, ServerAdagrad) == is_adaptive
    assert plan.learner.optimizer.learning_rate == learning_rate
    assert parse(plan.to_toml(), {})[0].digest == plan.digest
