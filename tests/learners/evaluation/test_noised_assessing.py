"""The bounded vector of scores, and the assessment of its noisy sum."""

import numpy as np
import pytest
from sklearn.metrics import r2_score, roc_auc_score

from hansa.core.examples import Examples
from hansa.core.tensor import softmax
from hansa.learners.evaluation.bounded_scores import BoundedLayout, bound_scores, sum_bounded_scores
from hansa.learners.evaluation.noised_assessing import assess_noised

BINARY = BoundedLayout("logits", 2)
FIVE_CLASSES = BoundedLayout("logits", 5)
REGRESSION = BoundedLayout("numbers", 0, (-5.0, 5.0))
NOISE = 14.4
"""That of three sites at epsilon 1, with a fifth of the budget."""


class Echo:
    """A model whose outputs are its features. It fails on a batch that contains 13."""

    def predict(self, params, x):
        if (x == 13).any():
            raise ValueError
        return x


def draw_binary(rate, separation, slope=1.0):
    def draw(rng, n):
        target = (rng.random(n) < rate).astype(int)
        logits = np.log(rate / (1 - rate)) + slope * (rng.normal(size=n) + separation * target)
        return target, softmax(np.stack([np.zeros(n), logits], axis=1))

    return draw


def draw_classes(rng, n):
    target = rng.integers(5, size=n)
    return target, softmax(rng.normal(size=(n, 5)) + 1.3 * np.eye(5)[target])


def draw_numbers(rng, n):
    signal = rng.uniform(-2.5, 3, n)
    return signal + rng.laplace(size=n) * 0.6, signal[:, None]


def score_exactly(layout, target, scores):
    if not layout.classes:
        return r2_score(target.clip(*layout.target_range), scores)
    return roc_auc_score(target, scores[:, 1] if layout.classes == 2 else scores, multi_class="ovr")


def assess_study(layout, draw, rng, people, std):
    total = bound_scores(layout, *draw(rng, people), np.ones(people))
    return assess_noised(layout, total + rng.normal(0, std, total.size), std)


@pytest.mark.parametrize("layout", [BINARY, FIVE_CLASSES, REGRESSION], ids=["binary", "classes", "regression"])
def test_a_planted_person_of_many_rows_moves_the_vector_by_at_most_one(layout):
    rng = np.random.default_rng(0)
    width = layout.classes or 1
    x = rng.normal(size=(50, width))
    y = rng.integers(2, size=50).astype(float)
    without = sum_bounded_scores(layout, Echo(), None, Examples(x, y, persons=np.arange(50)))

    changes = []
    for value in (-1e300, -30, 0, 13, 30, np.inf, np.nan):
        for label in (0, 1, 1e9, np.nan):
            planted = np.zeros((40, width))
            planted[:, 0] = value
            persons = np.append(np.arange(50), np.full(40, 50))
            examples = Examples(np.vstack([x, planted]), np.append(y, np.full(40, label)), persons=persons)
            changes.append(np.linalg.norm(sum_bounded_scores(layout, Echo(), None, examples) - without))

    assert np.max(changes) <= 1 + 1e-12
    assert np.max(changes) > 0.95  # so no budget is wasted on a loose bound


@pytest.mark.parametrize(
    ("layout", "draw"),
    [
        (BINARY, draw_binary(0.3, 1.2)),
        (BINARY, draw_binary(0.004, 1.4)),
        (FIVE_CLASSES, draw_classes),
        (REGRESSION, draw_numbers),
    ],
)
def test_without_noise_the_headline_is_that_of_scikit_learn(layout, draw):
    target, scores = draw(np.random.default_rng(1), 20_000)
    result = assess_noised(layout, bound_scores(layout, target, scores, np.ones(20_000)), 1e-9)
    assert result.metrics[result.headline] == pytest.approx(score_exactly(layout, target, scores), abs=0.003)

    assert len(result.thresholds) == (4 if layout == BINARY else 0)
    for row in result.thresholds:
        is_flagged = scores[:, 1] >= row.threshold
        assert row.sensitivity == pytest.approx(is_flagged[target == 1].mean())
        assert row.precision == pytest.approx(target[is_flagged].mean())


@pytest.mark.parametrize(("layout", "draw"), [(BINARY, draw_binary(0.3, 1.2)), (REGRESSION, draw_numbers)])
def test_a_drowned_score_is_not_stated(layout, draw):
    result = assess_study(layout, draw, np.random.default_rng(0), 60, NOISE)
    assert (result.metrics, result.interval, result.curves) == ({}, None, [])
    assert "drowns" in result.caveats[0]


def test_invalid_sums_give_no_figure():
    assert assess_noised(BINARY, np.full(BINARY.size, np.nan), 1.0).caveats == ["a site sent invalid sums"]


STUDIES = {
    "common": (BINARY, draw_binary(0.3, 1.2), 2000, NOISE),
    "small": (BINARY, draw_binary(0.3, 1.2), 1000, NOISE),
    "little noise": (BINARY, draw_binary(0.3, 1.2), 600, 0.5),
    "useless": (BINARY, draw_binary(0.3, 0.0), 2000, NOISE),
    "excellent": (BINARY, draw_binary(0.3, 3.0, slope=3), 2000, NOISE),
    "rare": (BINARY, draw_binary(0.004, 1.4), 30_000, 5.4),
    "narrow scores": (BINARY, draw_binary(0.05, 1.2, slope=0.2), 10_000, NOISE),
    "five classes": (FIVE_CLASSES, draw_classes, 3000, NOISE),
    "regression": (REGRESSION, draw_numbers, 3000, NOISE),
    "regression with little noise": (REGRESSION, draw_numbers, 1000, 0.1),
}


@pytest.mark.slow
@pytest.mark.grid(
    keep=["common", "five classes", "small", "little noise", "regression", "regression with little noise"]
)
@pytest.mark.parametrize("study", STUDIES)
def test_the_interval_covers_the_score_on_fresh_rows(study):
    layout, draw, people, std = STUDIES[study]
    rng = np.random.default_rng(2)
    truth = score_exactly(layout, *draw(rng, 300_000))

    results = [assess_study(layout, draw, rng, people, std) for _ in range(400)]
    intervals = [result.interval for result in results if result.interval]
    coverage = np.mean([low <= truth <= high for low, high in intervals])

    assert len(intervals) >= 300
    assert 0.92 <= coverage <= 0.99
