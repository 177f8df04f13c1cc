"""The paired comparison of two models, against scikit-learn's scores on many fresh rows."""

import numpy as np
import pytest
from sklearn.metrics import r2_score, roc_auc_score

from hansa.core.tensor import softmax
from hansa.learners.evaluation.paired import PairedScores, compare_pairs
from hansa.learners.evaluation.score_totals import make_layout


def draw(rng, classes, people, visits=1, noise=1.0):
    """Return rows in which a person's visits are nearly alike. The model alone has the noisier scores."""
    persons = np.repeat(np.arange(people), visits)
    signal, first, second = rng.normal(size=(3, people, max(classes, 1)))[:, persons]
    federated = signal + 0.6 * first + 0.1 * rng.normal(size=signal.shape)
    alone = signal + noise * second
    target = signal + rng.normal(size=(people, max(classes, 1)))[persons]
    if classes:
        target, federated, alone = target.argmax(axis=1), softmax(federated), softmax(alone)

    weights = rng.uniform(0.5, 2, people)[persons]
    return PairedScores(make_layout(classes, is_weighted=bool(classes)), target, weights, persons, federated, alone)


def score(rows, output):
    if not rows.layout.classes:
        return r2_score(rows.target, output, sample_weight=rows.weights)
    return roc_auc_score(np.eye(rows.layout.classes)[rows.target], output, sample_weight=rows.weights)


@pytest.mark.slow
@pytest.mark.grid(cover=["classes", "visits"])
@pytest.mark.parametrize("classes", [0, 2, 3])
@pytest.mark.parametrize("visits", [1, 5])
def test_interval_covers_the_difference_on_fresh_rows(classes, visits):
    rng = np.random.default_rng(0)
    fresh = draw(rng, classes, 100_000)
    truth = score(fresh, fresh.federated) - score(fresh, fresh.alone)

    studies = ([draw(rng, classes, 50, visits), draw(rng, classes, 30, visits)] for _ in range(400))
    low, high = np.transpose([compare_pairs(sites, "parties").interval for sites in studies])

    coverage = np.mean((low <= truth) & (truth <= high))
    assert 0.92 <= coverage <= 0.98


@pytest.mark.parametrize("classes", [0, 2, 3])
def test_verdict_follows_the_sign_of_the_interval(classes):
    rows = draw(np.random.default_rng(0), classes, 500, noise=2.0)

    assert compare_pairs([rows], "site").verdict == "better"
    assert compare_pairs([rows._replace(federated=rows.alone, alone=rows.federated)], "site").verdict == "worse"
    assert compare_pairs([rows._replace(alone=rows.federated)], "site").verdict == "unclear"


@pytest.mark.parametrize("classes", [0, 2])
def test_many_rows_of_few_people_give_no_verdict(classes):
    result = compare_pairs([draw(np.random.default_rng(0), classes, 8, visits=100, noise=5.0)], "site")

    assert result.interval is None and result.verdict == "unclear"
