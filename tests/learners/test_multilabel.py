"""The logistic loss and the pooled evaluation of several labels, against scikit-learn's one-vs-rest results."""

import numpy as np
import pytest
from sklearn import metrics
from sklearn.linear_model import LogisticRegression

import hansa as hs
from hansa.core.disclosure import OutputChecker
from hansa.core.examples import UNKNOWN_LABEL, Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.evaluation import bounded_scores
from hansa.learners.evaluation.noised_assessing import assess_noised
from hansa.learners.evaluation.pooled_totals import assess_sum
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.learners.evaluation.site_totals import SiteTotals
from hansa.learners.numpy import dp_sgd, reference


def draw(rows, seed=0):
    """Return features, three labels of which the last is often unknown, and the labels' true probabilities."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(rows, 4))
    probabilities = 1 / (1 + np.exp(1 - 1.5 * x[:, :3]))
    y = (rng.random((rows, 3)) < probabilities).astype(np.int64)
    y[x[:, 3] > 0.5, 2] = UNKNOWN_LABEL
    return x, y, probabilities


def score_each(metric, y, scores):
    return [metric(labels[labels >= 0], column[labels >= 0]) for labels, column in zip(y.T, scores.T, strict=True)]


@pytest.mark.parametrize("engine", ["batched", "book"])
def test_fit_and_metrics_equal_one_vs_rest_on_the_known_labels(engine):
    x, y, _ = draw(200)
    data = Examples(x, y)
    settings = {"l2": 0.05, "batch_size": 200, "epochs": 150, "dtype": "float64", "engine": engine}
    learner = hs.learners.Linear(hs.learners.SGD(2.0), loss="logistic", metrics=("roc_auc", "f1"), **settings)
    start = learner.init(Key.root(0), data)
    model = start + learner.fit(start, data, LocalWork(), Key.root(0)).delta.array

    logits = learner.predict(model, x)
    for labels, column in zip(y.T, logits.T, strict=True):
        expected = LogisticRegression(alpha=0.05 * 200, tol=1e-10).fit(x[labels >= 0], labels[labels >= 0])
        np.testing.assert_allclose(column, expected.decision_function(x), atol=1e-5)

    measured = learner.evaluate(model, data)
    assert measured["roc_auc"] == pytest.approx(np.mean(score_each(metrics.roc_auc_score, y, logits)))
    assert measured["f1"] == pytest.approx(np.mean(score_each(metrics.f1_score, y, logits > 0)))


def test_dp_sgd_clips_the_gradient_of_all_labels_together():
    x, y, _ = draw(20)
    network = hs.learners.Linear(loss="logistic").shaped(4, 3)
    flat = np.random.default_rng(0).normal(size=15)
    expected = reference.clipped_sum(network, flat, x, y, None, 0.7)
    np.testing.assert_allclose(dp_sgd.clipped_sum(network, flat, x, y, None, 0.7), expected)


def test_labels_of_minus_one_are_rejected():
    x, y, _ = draw(20)
    with pytest.raises(hs.errors.DataError, match="label -1,"):
        hs.learners.Linear(loss="logistic").init(Key.root(0), Examples(x, np.where(y == 0, -1, y)))


def pool(sites, *, is_summed):
    layout = make_layout(2, outputs=3).with_within_sites()
    checker = OutputChecker(min_rows=10, min_parties=2)
    released = [
        SiteTotals(sum_scores(layout, *site), {}, checker, [], False).release(is_summed=is_summed) for site in sites
    ]

    first, *others = [totals for _, totals in released]
    offers = {str(index): offer for index, (offer, _) in enumerate(released)}
    return assess_sum(sum(others, first), offers, len(sites), "parties").assessment


@pytest.mark.parametrize("is_summed", [True, False])
def test_a_rare_label_is_hidden_and_left_out_of_the_mean(is_summed):
    sites = [draw(300, seed)[1:] for seed in range(3)]
    for labels, _ in sites:
        labels[:, 0] = np.arange(300) < 3

    result = pool(sites, is_summed=is_summed)
    _, *expected = score_each(metrics.roc_auc_score, *map(np.concatenate, zip(*sites, strict=True)))
    rare, *others = result.by_label
    assert "roc_auc" not in rare.metrics
    assert not any(rare.class_shares)
    assert [label.metrics["roc_auc"] for label in others] == pytest.approx(expected, abs=0.003)
    assert result.metrics["roc_auc"] == pytest.approx(np.mean(expected), abs=0.003)
    assert all(label.interval[0] < auc < label.interval[1] for label, auc in zip(others, expected, strict=True))


def test_a_label_that_one_site_has_is_not_reported():
    sites = [draw(300, seed)[1:] for seed in range(3)]
    for labels, _ in sites[1:]:
        labels[:, 1] = UNKNOWN_LABEL
    assert ["roc_auc" in label.metrics for label in pool(sites, is_summed=True).by_label] == [True, False, True]


def test_one_person_changes_the_noised_vector_by_at_most_one():
    x, y, _ = draw(3000)
    learner = hs.learners.Linear(loss="logistic", dtype="float64")
    model = learner.init(Key.root(0), Examples(x, y))
    model["weight"][:] = np.eye(3, 4)
    layout = bounded_scores.find_layout(learner, model, (4,), None)

    # The lowest bin has the largest norm.
    lowest = Examples(np.full((2, 4), -99.0), np.ones((2, 3), np.int64), persons=np.zeros(2, np.int64))
    assert np.linalg.norm(bounded_scores.sum_bounded_scores(layout, learner, model, lowest)) == pytest.approx(1.0)

    result = assess_noised(layout, bounded_scores.sum_bounded_scores(layout, learner, model, Examples(x, y)), 0.01)
    expected = score_each(metrics.roc_auc_score, y, x[:, :3])
    assert [label.metrics["roc_auc"] for label in result.by_label] == pytest.approx(expected, abs=0.003)
