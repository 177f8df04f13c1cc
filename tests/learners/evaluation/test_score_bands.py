"""Scores that are counted by class only in bands still give scikit-learn's AUC."""

from functools import reduce
from operator import add

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.metrics import roc_auc_score

from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_bands import add_rank_correction, choose_bands, hide_classes
from hansa.learners.evaluation.score_totals import make_layout, sum_scores

MIN_PEOPLE = 10


def draw_scores(seed, rows, classes):
    rng = np.random.default_rng(seed)
    logits = rng.uniform(0.3, 3) * rng.normal(size=(rows, classes))
    logits[:, 0] += rng.uniform(0, 2)
    y = (logits + rng.gumbel(size=logits.shape)).argmax(axis=1)
    y[:classes] = range(classes)
    return y, softmax(logits, axis=1)


def sum_in_bands(sites):
    """Return the second sum of the sites' totals, as the server completes it."""
    bands = choose_bands(reduce(add, map(hide_classes, sites)), MIN_PEOPLE)
    banded, rank_sums = zip(*map(bands.apply, sites), strict=True)
    totals = reduce(add, banded)
    add_rank_correction(totals, sum(rank_sums))
    return totals


def deal(layout, y, scores, weights=None, persons=None):
    owners = np.arange(len(y)) if persons is None else persons
    return [
        sum_scores(
            layout, *(None if values is None else values[owners % 3 == k] for values in (y, scores, weights, persons))
        )
        for k in range(3)
    ]


@pytest.mark.parametrize("rows", [40, 150, 2000])
@pytest.mark.parametrize("classes", [2, 3])
def test_auc_is_that_of_scikit_learn_and_no_band_is_small(rows, classes):
    for seed in range(5):
        y, scores = draw_scores(seed, rows, classes)
        totals = sum_in_bands(deal(make_layout(classes), y, scores))

        expected = roc_auc_score(y, scores[:, 1] if classes == 2 else scores, multi_class="ovr")
        assert assess(totals, "parties").metrics["roc_auc"] == pytest.approx(expected, abs=0.005)

        histograms, matrix = totals.get_tables(weighted=False)
        for sizes in (histograms.sum(axis=1), matrix.sum(axis=0)):
            assert (sizes[sizes > 0] >= MIN_PEOPLE).all()


def test_auc_with_sample_weights_is_that_of_scikit_learn():
    y, scores = draw_scores(0, 120, classes=2)
    weights = np.random.default_rng(1).lognormal(size=len(y))
    totals = sum_in_bands(deal(make_layout(2, is_weighted=True), y, scores, weights))

    expected = roc_auc_score(y, scores[:, 1], sample_weight=weights)
    assert assess(totals, "parties").metrics["roc_auc"] == pytest.approx(expected, abs=0.005)


def test_bands_count_people_and_not_rows():
    y, scores = draw_scores(0, 100, classes=2)
    persons = np.repeat(np.arange(100), 4)
    totals = sum_in_bands(deal(make_layout(2), y[persons], scores[persons], persons=persons))

    people = totals.get_tables(weighted=False)[0].sum(axis=1) / 4
    assert people[people > 0].min() >= MIN_PEOPLE


@pytest.mark.parametrize("classes", [2, 3])
def test_first_sum_does_not_depend_on_the_classes(classes):
    y, scores = draw_scores(0, 60, classes)
    layout = make_layout(classes, is_weighted=True)
    weights = np.arange(1.0, 61.0)
    first, second = (hide_classes(sum_scores(layout, labels, scores, weights)) for labels in (y, (y + 1) % classes))

    for part in ("counts", "weighted", "sums"):
        np.testing.assert_array_equal(getattr(first, part), getattr(second, part))
