"""Each vertical model ends with the common assessment, which describes the model that the parties keep."""

import numpy as np
import pytest
from sklearn import metrics

import hansa as hs
from hansa.learners.boosting.gradient_boosting import GradientBoosting
from hansa.vertical import JointPrediction, SecureBoost, SplitLearning
from tests.vertical.linear.default_fits import he, mpc, predict, split, train
from tests.vertical.row_parts import divide_rows

RNG = np.random.default_rng(0)
X = RNG.normal(size=(200, 4))
NUMBERS = X @ [1.0, -1.0, 0.5, 1.0] + RNG.normal(size=200)
CLASSES = (NUMBERS > 0) * 1
OVERFITTING_TREES = GradientBoosting(rounds=40, learning_rate=1.0, validation_fraction=0.3, patience=3)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("protocol", "y"),
    [
        (mpc(test=0.3, epochs=3), CLASSES),
        (he(test=0.3, epochs=2, family="linear"), NUMBERS),
        (SplitLearning(test=0.3, epochs=3), CLASSES),
        (SplitLearning(test=0.3, epochs=3, top=hs.learners.MLP(loss="mse"), label_defense="none"), NUMBERS),
        (SecureBoost(trees=OVERFITTING_TREES, test=0.3, security_level="toy"), CLASSES),
    ],
)
def test_the_assessment_is_that_of_the_kept_models_predictions(protocol, y):
    data = split(X, y)
    run = train(protocol, data)

    part = run.results["guest"]
    alignment = part.own.alignment if isinstance(protocol, SecureBoost) else part.alignment
    held_out = divide_rows(alignment).test
    score = metrics.roc_auc_score if y is CLASSES else metrics.r2_score
    expected = score(y[held_out], predict(run, data)[held_out])

    (assessment,) = run.assessments
    assert (assessment.source, assessment.rows) == ("guest", len(held_out))
    assert assessment.metrics[assessment.headline] == pytest.approx(expected, abs=1e-5)
    assert assessment.interval[0] < expected < assessment.interval[1]
    if isinstance(protocol, SecureBoost):
        assert assessment.round == part.rounds < run.history[-1].round


def test_a_joint_prediction_is_assessed_on_all_its_labelled_rows():
    weights = np.arange(200) % 3
    data = split(X, CLASSES, weights=weights)
    model = train(mpc(epochs=2), data)

    run = hs.simulate(hs.Plan(JointPrediction(), inputs={"model": "run:model"}), data, inputs={"model": model})

    (assessment,) = run.assessments
    expected = metrics.roc_auc_score(CLASSES, predict(model, data), sample_weight=weights)
    assert assessment.metrics["roc_auc"] == pytest.approx(expected)
    assert not assessment.is_held_out


def test_randomized_labels_are_named():
    (assessment,) = train(mpc(test=0.3, epochs=2, label_epsilon=2.0), split(X, CLASSES)).assessments

    assert "randomized" in assessment.caveats[-1]
