"""kNN-Per matches a naive reference loop, and predictions are independent of each other."""

from __future__ import annotations

import tracemalloc
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import softmax
from hansa.horizontal.engine.algorithm import ClientRound
from hansa.horizontal.engine.knn_per import evaluate_knn_per
from hansa.horizontal.engine.local_baselines import estimate_log_prior

RNG = np.random.default_rng(3)
LEARNER: Any = hs.learners.MLP((5,), dtype="float64", classes=3)


def examples(count: int) -> Examples:
    x = RNG.normal(size=(count, 4))
    return Examples(x, (x[:, 0] > 0).astype(np.int64) + (x[:, 1] > 1))


def test_neighbours_vote_with_distance_kernel() -> None:
    train, test = examples(40), examples(9)
    params = LEARNER.init(Key.root(1), Examples(train.x, np.full(40, 2)))
    bandwidth = np.median([_find_neighbours(params, x, train, 1)[1] for x in train.x])

    def knn_probs(x: Any, first: int) -> Any:
        indices, distances = _find_neighbours(params, x, train, first)
        votes = np.bincount(train.y[indices], np.exp(-distances / bandwidth), 3)
        return votes / votes.sum()

    def loss(mixing: float, rows: Examples, first: int) -> float:
        model = softmax(LEARNER.predict(params, rows.x))
        mixed = [mixing * knn_probs(x, first) + (1 - mixing) * p for x, p in zip(rows.x, model, strict=True)]
        return float(np.mean([-np.log(max(p[y], 1e-12)) for p, y in zip(mixed, rows.y, strict=True)]))

    mixing = min((0.0, 0.25, 0.5, 0.75, 1.0), key=lambda candidate: loss(candidate, train, 1))
    assert mixing > 0
    assert evaluate_knn_per(LEARNER, params, train, test)["loss"] == pytest.approx(loss(mixing, test, 0), rel=1e-6)


def _find_neighbours(params: Any, x: Any, train: Examples, first: int) -> Any:
    """Return the indices and distances of the ten nearest neighbours; ``first = 1`` skips the example itself."""
    distances = np.linalg.norm(LEARNER.represent(params, train.x) - LEARNER.represent(params, x[None]), axis=1)
    indices = np.argsort(distances)[first : first + 10]
    return indices, distances[indices]


def test_votes_respect_sample_weights() -> None:
    """Zero-weight examples neither vote nor are evaluated, and the class prior follows the weights."""
    train, test = examples(40), examples(20)
    params = LEARNER.init(Key.root(1), Examples(train.x, np.full(40, 2)))
    weights, mask = (train.y == 1).astype(float), test.y == 1
    class_one = evaluate_knn_per(LEARNER, params, Examples(train.x, train.y, weights=weights), test)
    assert evaluate_knn_per(LEARNER, params, train, Examples(test.x, test.y, weights=mask + 0.0)) == pytest.approx(
        evaluate_knn_per(LEARNER, params, train, test.subset(np.flatnonzero(mask)))
    )
    assert class_one["accuracy"] == np.mean(mask)
    weighted = Examples(train.x, np.repeat([0, 1], 20), weights=np.repeat([3.0, 1.0], 20))
    np.testing.assert_allclose(estimate_log_prior(weighted, 2, 0.0), np.log([1.5, 0.5]))
    work = hs.FedLC(rounds=1, cohort=1).algorithm(LEARNER).work(ClientRound(1, params, {}, {}, data=weighted))
    assert work.logit_offsets is not None
    np.testing.assert_allclose(work.logit_offsets, [-(30**-0.25), -(10**-0.25), -np.inf])


def test_large_inputs_avoid_full_distance_matrix() -> None:
    train = examples(1000)
    params = LEARNER.init(Key.root(1), Examples(train.x, np.full(1000, 2)))
    tracemalloc.start()
    evaluate_knn_per(LEARNER, params, train, train.subset(np.arange(1)))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 8 * 1000**2


def test_duplicate_examples_still_vote() -> None:
    rows = examples(2)
    duplicates = Examples(np.repeat(rows.x, 20, axis=0), np.repeat([0, 1], 20))
    params = LEARNER.init(Key.root(1), Examples(duplicates.x, np.full(40, 2)))
    metrics = evaluate_knn_per(LEARNER, params, duplicates, duplicates)
    assert metrics["accuracy"] == 1.0
    assert metrics["loss"] < 0.01
