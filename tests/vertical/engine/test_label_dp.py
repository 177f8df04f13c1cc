"""With label_epsilon, every output of every vertical protocol is a function of the randomized labels alone."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.privacy.statement import statement
from hansa.vertical import MPCRegression, SecureBoost, SplitLearning, TransferLearning, VerticalRegression
from hansa.vertical.engine import aligned_labels
from hansa.vertical.transfer_learning import programs as transfer

ROWS = 60
TOY = {"scheme": "okamoto-uchiyama", "security_level": "toy"}
PROTOCOLS = [
    VerticalRegression(epochs=2, evaluate_every=1, **TOY),
    MPCRegression(epochs=2),
    SecureBoost(trees=hs.learners.GradientBoosting(rounds=2, max_depth=2, min_samples_leaf=5), **TOY),
    SplitLearning(epochs=2, evaluate_every=1),
    TransferLearning(**TOY),
]
each_protocol = pytest.mark.parametrize("protocol", PROTOCOLS, ids=lambda protocol: type(protocol).__name__)


@pytest.mark.slow
@each_protocol
def test_metrics_depend_only_on_randomized_labels(protocol, monkeypatch):
    rng, ids = np.random.default_rng(0), np.arange(ROWS)
    x, noisy = rng.normal(size=(ROWS, 3)), rng.integers(0, 2, ROWS)
    for module in (aligned_labels, transfer):
        monkeypatch.setattr(module, "randomize_labels", lambda *arguments, **keywords: noisy)

    def measure(y, epsilon):
        data = {"guest": hs.data.arrays(x[:, :1], y, ids=ids), "host": hs.data.arrays(x[:, 1:], None, ids=ids)}
        return hs.simulate(hs.Plan(replace(protocol, label_epsilon=epsilon)), data).metrics

    metrics = measure(noisy, 1.0)
    assert "test_accuracy" in metrics
    assert measure(1 - noisy, 1.0) == metrics
    assert measure(np.zeros(ROWS, int), 1.0) == metrics  # not even an abort may depend on the true labels


@each_protocol
def test_statement_declares_label_dp(protocol):
    plan = hs.Plan(type(protocol)(label_epsilon=3.0))
    private = statement(plan)
    assert [(claim.unit, claim.adjacency, claim.epsilon, claim.delta) for claim in private.dp] == [
        ("label", "replace-one", 3.0, 0.0)
    ]
    assert "label differential privacy" in private.guarantee and "no differential privacy" not in private.guarantee
    assert not statement(hs.Plan(protocol)).dp


def test_secureboost_warns_of_reconstruction_despite_label_dp():
    lines = statement(hs.Plan(SecureBoost(label_epsilon=1.0))).lines()
    assert any(line.startswith("Warning: the guest can reconstruct each host's binned table") for line in lines)


def make_tables(y):
    x, ids = np.random.default_rng(0).normal(size=(ROWS, 3)), np.arange(ROWS)
    return {"guest": hs.data.arrays(x[:, :1], y, ids=ids), "host": hs.data.arrays(x[:, 1:], None, ids=ids)}


@pytest.mark.parametrize("kind", [hs.vertical.InformationValue, hs.vertical.FeatureSelection])
def test_feature_selection_depends_only_on_randomized_labels(kind, monkeypatch):
    noisy = np.random.default_rng(1).integers(0, 2, ROWS)
    monkeypatch.setattr("hansa.vertical.engine.aligned_labels.randomize_labels", lambda *arguments: noisy)

    def select(y, epsilon):
        plan = hs.Plan(kind(label_epsilon=epsilon, woe_encode=True, bins=5, min_bin_share=0.1, **TOY))
        return hs.simulate(plan, make_tables(y)).results["host"].values.array.tolist()

    assert select(np.arange(ROWS) % 2, 1.0) == select(np.zeros(ROWS, int), 1.0) == select(noisy, None)


@pytest.mark.parametrize("classes", [2, 3])
def test_prediction_metrics_depend_only_on_randomized_labels(classes, monkeypatch):
    y, calls = np.arange(ROWS) % classes, []
    model = hs.simulate(hs.Plan(MPCRegression(epochs=1, classes=classes)), make_tables(y))
    monkeypatch.setattr(
        "hansa.vertical.engine.aligned_labels.randomize_labels", lambda *given: calls.append(given[1::2]) or y
    )

    def measure(labels, epsilon):
        plan = hs.Plan(hs.vertical.JointPrediction(label_epsilon=epsilon), inputs={"model": "run:credit"})
        return hs.simulate(plan, make_tables(labels), inputs={"model": model}).metrics

    assert measure(0 * y, 1.0)["test_log_loss"] == measure(y, None)["test_log_loss"]
    assert calls == [(1.0, classes)]  # the model's classes, not those of the queried rows


def test_private_prediction_of_numbers_reports_no_metrics():
    data = make_tables(np.linspace(0, 1, ROWS))
    model = hs.simulate(hs.Plan(MPCRegression(epochs=1, family="linear")), data)
    plan = hs.Plan(hs.vertical.JointPrediction(label_epsilon=1.0), inputs={"model": "run:credit"})
    assert {*hs.simulate(plan, data, inputs={"model": model}).metrics} == {"common", "predicted"}


@pytest.mark.parametrize(
    "kind", [hs.vertical.InformationValue, hs.vertical.FeatureSelection, hs.vertical.JointPrediction]
)
def test_other_label_readers_claim_label_dp_or_warn(kind):
    exact, private = statement(hs.Plan(kind())), statement(hs.Plan(kind(label_epsilon=2.0)))
    assert not exact.dp and "set label_epsilon" in " ".join(exact.warnings)
    assert [claim.epsilon for claim in private.dp] == [2.0] and "label_epsilon" not in " ".join(private.warnings)
