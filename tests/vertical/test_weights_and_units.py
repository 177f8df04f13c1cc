"""Vertical metrics, split learning and correlation use row weights, and do not depend on a column's unit or offset."""

import numpy as np
import pytest
from sklearn import metrics

import hansa as hs
from hansa.simulation.simulate import try_simulate
from hansa.vertical import JointCorrelation, JointPrediction, MPCRegression, SplitLearning
from hansa.vertical.engine.metrics import compute_metrics
from tests.vertical.linear.default_fits import predict, split, train
from tests.vertical.row_parts import divide_rows

RNG = np.random.default_rng(0)
X, COUNTS = RNG.normal(size=(90, 4)) @ RNG.normal(size=(4, 4)), RNG.integers(0, 4, 90)
Y, DUPLICATED = X @ [1.0, -1.0, 0.5, 1.0], np.repeat(np.arange(90), COUNTS)
RESCALED = X * [1e-15, 1, 1e9, 1] + [0, 1e9, 0, -1e9]
REGRESSOR = hs.learners.MLP(hidden=(8,), loss="mse")


@pytest.mark.parametrize(
    ("kind", "target", "predicted"),
    [
        ("classes", (Y > 1) * 1, np.round(1 / (1 + np.exp(-X[:, 0])), 1)),
        ("classes", np.arange(90) % 3, RNG.dirichlet(np.ones(3), 90)),
        ("numbers", Y + 1e9, Y + 1e9 + X[:, 0]),
        ("times", Y, X[:, 0]),
        ("counts", np.abs(Y), np.abs(X[:, 0])),
    ],
)
def test_metrics_count_weight_two_as_two_rows(kind, target, predicted):
    expected = compute_metrics(kind, target[DUPLICATED], predicted[DUPLICATED])
    assert compute_metrics(kind, target, predicted, COUNTS) == pytest.approx(expected)
    if kind == "numbers":
        assert expected["test_r2"] == pytest.approx(metrics.r2_score(target, predicted, sample_weight=COUNTS))


def test_joint_prediction_weights_its_metrics():
    y = (Y > 1) * 1
    data, plan = split(X, y, weights=COUNTS), hs.Plan(JointPrediction(), inputs={"model": "run:model"})
    model = train(MPCRegression(epochs=2), data)
    run, p = hs.simulate(plan, data, inputs={"model": model}), predict(model, data)
    assert run.metrics["test_log_loss"] == pytest.approx(metrics.log_loss(y, p, sample_weight=COUNTS))
    assert run.metrics["test_roc_auc"] == pytest.approx(metrics.roc_auc_score(y, p, sample_weight=COUNTS))


@pytest.mark.slow
@pytest.mark.parametrize(("y", "settings"), [((Y > 1) * 1, {}), (Y, {"top": REGRESSOR})])
def test_split_learning_counts_weight_two_as_two_rows(y, settings):
    # Hosts standardize without the weights, so their column is balanced within each weight.
    rows, counts = np.tile(np.arange(90), 2), np.tile(COUNTS, 2)
    x, y = np.column_stack([X[rows, :2], np.repeat([-1.0, 1.0], 90)]), y[rows]
    duplicated = np.repeat(np.arange(180), counts)
    # No row is held out, because the two tables would hold out different ones.
    protocol = SplitLearning(
        epochs=4, batch_size=1000, label_defense="none", test=0.0, validation_fraction=0.0, **settings
    )
    actual, expected = (
        train(protocol, split(x, y, weights=counts)),
        train(protocol, split(x[duplicated], y[duplicated])),
    )
    assert actual.metrics["train_loss"] == pytest.approx(expected.metrics["train_loss"], rel=1e-3)
    np.testing.assert_allclose(predict(actual, split(x, y)), predict(expected, split(x, y)), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("guest", [2, 0])
def test_split_learning_ignores_units(guest):
    protocol = SplitLearning(epochs=8, batch_size=16, top=REGRESSOR, label_defense="none", test=0.0)
    plain, rescaled = split(X, Y, guest), split(RESCALED, Y * 1e9 + 5e9, guest)
    expected = predict(train(protocol, plain), plain)
    np.testing.assert_allclose(
        predict(train(protocol, rescaled), rescaled).ravel() / 1e9 - 5, expected.ravel(), atol=0.05
    )
    assert metrics.r2_score(Y, expected) > 0.5


def test_split_learning_measures_errors_in_the_targets_units():
    y = Y * 1e6 + 3e6
    data = split(X, y, weights=COUNTS + 1)
    run = train(SplitLearning(epochs=1), data)
    rows = divide_rows(run.results["guest"].alignment).test
    expected = metrics.mean_squared_error(y[rows], predict(run, data)[rows], sample_weight=COUNTS[rows] + 1)
    assert run.metrics["test_mse"] == run.metrics["test_loss"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(("guest", "hosts", "weights"), [(2, 1, None), (1, 2, COUNTS), (0, 2, None)])
def test_correlations_equal_the_pooled_ones(guest, hosts, weights):
    protocol = JointCorrelation(security_level="toy", share_weights=weights is not None)
    matrix = train(protocol, split(RESCALED, Y, guest, weights, hosts)).results["guest"].matrix.array
    np.testing.assert_allclose(matrix, np.corrcoef(X.T if weights is None else X[DUPLICATED].T), atol=1e-5)


def test_split_learning_rejects_unweighted_metrics():
    protocol = SplitLearning(top=hs.learners.MLP(metrics=("roc_auc",)))
    assert "sample weights" in str(try_simulate(hs.Plan(protocol), split(X, (Y > 1) * 1, weights=COUNTS)).error)


@pytest.mark.slow
def test_feature_selection_accepts_a_guest_without_features():
    run = train(hs.vertical.FeatureSelection(security_level="toy"), split(X, (Y > 1) * 1, guest=0))
    assert len(run.results["guest"].places.array) == 0 < len(run.results["host0"].places.array)


def test_correlation_shares_weights_only_on_request():
    run = try_simulate(hs.Plan(JointCorrelation(security_level="toy")), split(X, Y, weights=COUNTS))
    assert "set share_weights = true" in str(run.error)
