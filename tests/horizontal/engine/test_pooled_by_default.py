"""By default, every learner with scores gets scikit-learn's AUC or R² of the pooled test rows."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn import linear_model, metrics

import hansa as hs
from hansa.horizontal import Cyclic, FedBuff, Hierarchical
from hansa.learners import Linear, Softmax
from hansa.privacy.statement import statement
from hansa.simulation.plan_data import prepare_data
from tests.horizontal.engine import pooled_runs
from tests.horizontal.engine.pooled_runs import FEDAVG, SECURE, compute_auc, make_data, predict

simulate = pooled_runs.simulate
pytestmark = pytest.mark.slow

UNPOOLED = replace(FEDAVG, evaluation=replace(FEDAVG.evaluation, pool_scores=False))


def make_torch(classes, **settings):
    torch = pytest.importorskip("torch")
    settings.setdefault("loss", "cross_entropy" if classes else "mse")
    return hs.learners.Torch(model=lambda: torch.nn.Linear(2, classes or 1), **settings)


def make_jax(classes):
    nn = pytest.importorskip("flax.linen")
    return hs.learners.Jax(model=lambda: nn.Dense(classes or 1), loss="cross_entropy" if classes else "mse")


def make_keras(classes):
    keras = pytest.importorskip("keras")

    def build():
        layer = keras.layers.Dense(classes or 1, activation="softmax" if classes else None)
        model = keras.Sequential([keras.Input((2,)), layer])
        model.compile("sgd", "sparse_categorical_crossentropy" if classes else "mse")
        return model

    return hs.learners.Keras(model=build)


def make_sklearn(classes):
    return hs.learners.Sklearn(linear_model.SGDClassifier("log_loss") if classes else linear_model.SGDRegressor())


def make_numpy(classes):
    return Softmax() if classes else Linear()


def make_lightning():
    torch = pytest.importorskip("torch")

    class Classifier(torch.nn.Linear):
        def training_step(self, batch, index):
            return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return hs.learners.Lightning(model=lambda: Classifier(2, 2))


def declares_totals(plan):
    return any("histograms by class" in each.discloses for each in statement(plan).disclosures)


def list_pooled(run):
    return [each for each in run.assessments if each.source == "parties"]


@pytest.mark.parametrize("classes", [0, 2])
@pytest.mark.parametrize("make", [make_numpy, make_sklearn, make_torch, make_jax, make_keras])
def test_headline_is_that_of_the_pooled_rows(make, classes, simulate):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"a": rng.normal(size=900), "b": rng.normal(size=900), "w": rng.lognormal(size=900)})
    outcome = table.a + table.w * rng.normal(size=900)
    if classes:
        rows = hs.data.load(table.assign(y=1 * (outcome > 0)), target="y", weight="w")
    else:
        rows = hs.data.load(table[["a", "b"]].assign(y=outcome), target="y")
    data = rows.partition(hs.data.IID(), parties=3)

    plan = hs.Plan(FEDAVG, make(classes), SECURE)
    run, seen = simulate(plan, data)
    (assessment,) = list_pooled(run)

    test = prepare_data(run.plan, data).central_test  # the plan splits and standardizes the table
    if classes:
        expected = metrics.roc_auc_score(test.y, predict(plan.learner, run.params, test), sample_weight=test.weights)
        assert run.metrics["party_roc_auc"] == pytest.approx(expected, abs=0.002)
    else:
        expected = metrics.r2_score(test.y, plan.learner.predict(run.params, test.x))
        assert assessment.metrics["r2"] == pytest.approx(expected, abs=1e-6)
    assert declares_totals(run.plan)
    assert not seen


@pytest.mark.parametrize(
    ("protocol", "make"),
    [
        (FEDAVG, make_lightning),
        (FEDAVG, lambda: make_torch(2, metrics=["auto"])),
        (Cyclic(rounds=2), Softmax),
        (FedBuff(rounds=2, concurrency=6, buffer_size=6), Softmax),  # a site that is still training would not evaluate
        (Hierarchical(rounds=1, edges=2, cohort=3), Softmax),
    ],
)
def test_other_protocols_and_learners(protocol, make, simulate):
    data = make_data()
    run, _ = simulate(hs.Plan(protocol, make()), data, "none")
    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(run, data), abs=0.002)


def test_site_with_a_small_class_leaves_the_others_pooled(simulate):
    data = make_data(sizes=(400, 400, 400, 32))
    run, _ = simulate(hs.Plan(FEDAVG, Softmax(), hs.mean()), data, "consenting")
    assert [each.sites for each in list_pooled(run)] == [3]


@pytest.mark.parametrize("task", ["labels", "tokens", "custom loss"])
def test_unusual_models_keep_their_metrics(task, simulate):
    torch = pytest.importorskip("torch")
    x = np.random.default_rng(0).normal(size=(200, 2))
    if task == "labels":
        learner, rows = make_torch(2, loss=torch.nn.BCEWithLogitsLoss()), (x, 1.0 * (x > 0))
    elif task == "tokens":
        learner, rows = hs.learners.Torch(model=lambda: torch.nn.Embedding(2, 2)), (1 * (x > 0), 1 * (x > 1))
    else:
        learner, rows = make_torch(2, loss=lambda output, target: (output - target).abs().mean()), (x, x)

    data = hs.data.from_parties(dict.fromkeys("abc", rows), test=0.25)
    default, _ = simulate(hs.Plan(FEDAVG, learner, SECURE), data)
    unpooled, _ = simulate(hs.Plan(UNPOOLED, learner, SECURE), data)
    assert default.metrics == pytest.approx(unpooled.metrics, nan_ok=True)


@pytest.mark.parametrize("case", ["turned off", "listed metrics", "noise", "noise at edges"])
def test_undeclared_totals_are_not_sent(case, simulate):
    pooling = hs.Evaluation(pool_scores=True)
    noise = hs.clip(1.0) | hs.mean(weights="uniform") | hs.gaussian(1.0)
    plan = {
        "turned off": lambda: hs.Plan(UNPOOLED, Softmax()),
        "listed metrics": lambda: hs.Plan(FEDAVG, Softmax(metrics=["f1"])),
        "noise": lambda: hs.Plan(replace(FEDAVG, evaluation=pooling), Softmax(), noise),
        "noise at edges": lambda: hs.Plan(
            Hierarchical(rounds=1, edges=2, cohort=3, evaluation=pooling), Softmax(), noise
        ),
    }[case]()
    run, seen = simulate(plan, make_data(), "none")

    assert not (seen or list_pooled(run) or declares_totals(run.plan))
