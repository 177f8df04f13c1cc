"""The report leaves out a curve or a matrix that disclosure control has spoiled, and says why."""

import numpy as np

from hansa.core.tensor import softmax
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.reporting.classification import draw_confusion, draw_roc


def assess_study(labels, n_classes, min_rows):
    scores = softmax(np.random.default_rng(0).normal(size=(len(labels), n_classes)) + 0.6 * np.eye(n_classes)[labels])
    return assess(sum_scores(make_layout(n_classes), labels, scores), "parties", min_rows=min_rows)


def test_curve_of_a_few_events():
    few = (np.arange(200) < 9).astype(int)
    many = np.arange(2000) % 2

    assert "left out" in draw_roc(assess_study(few, 2, min_rows=5), ["no", "yes"])
    assert "<svg" in draw_roc(assess_study(few, 2, min_rows=0), ["no", "yes"])
    assert "<svg" in draw_roc(assess_study(many, 2, min_rows=5), ["no", "yes"])


def test_matrix_of_small_cells():
    labels = np.arange(200) % 10
    names = list("abcdefghij")

    assert "left out" in draw_confusion(assess_study(labels, 10, min_rows=5), names)
    assert "left out" not in draw_confusion(assess_study(labels, 10, min_rows=0), names)
