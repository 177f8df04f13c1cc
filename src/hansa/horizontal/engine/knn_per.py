"""kNN-Per: personalization by interpolating the global model with a k-nearest-neighbours classifier on local data.

Source: Marfoq, Neglia, Kameni and Vidal, "Personalized Federated Learning through Local Memorization", ICML 2022.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Learner, Metrics, SupportsPredict, SupportsRepresentations
from hansa.core.params import Params
from hansa.core.tensor import Array, softmax
from hansa.errors import ConfigError

_K: Final = 10
_BLOCK_SIZE: Final = 100
"""The number of queries per block of the neighbour search."""
_LAMBDAS: Final = (0.0, 0.25, 0.5, 0.75, 1.0)
_MIN_PROB: Final = 1e-12
"""The floor on probabilities in the log loss, since the neighbours may give a class probability 0."""


def evaluate_knn_per(learner: Learner, params: Params, train: Examples, test: Examples) -> Metrics:
    """Return the loss and accuracy of ``lam * p_knn + (1 - lam) * p`` on ``test``; a pure function.

    ``p`` is the model's softmax output. For ``p_knn``, the 10 nearest examples of ``train`` in representation space
    vote with the kernel ``exp(-distance / bandwidth)``. The bandwidth is the median distance to the nearest neighbours
    within ``train``, and ``lam`` minimizes the leave-one-out loss on ``train``.

    Raises:
        ConfigError: the learner is not a classifier, or exposes no representations.
    """
    is_classification = train.y.dtype.kind in "iu" and train.y.ndim == 1
    if not (
        is_classification and isinstance(learner, SupportsPredict) and isinstance(learner, SupportsRepresentations)
    ):
        raise ConfigError(
            "PersonalizationBaselines: 'knn_per' needs a classifier with a representation, MLP or Torch; remove it from models"
        )

    # Choose the bandwidth and lambda on the training examples, each of which is left out of its own vote.
    p_model: Array = softmax(learner.predict(params, train.x))
    keys = learner.represent(params, train.x)
    indices, distances = _find_nearest(keys, keys, leave_one_out=True)
    finite_distances = distances[np.isfinite(distances)]
    bandwidth = float(np.median(finite_distances)) if finite_distances.size else 0.0

    classes = p_model.shape[1]
    p_knn = _vote(train, indices, distances, bandwidth, classes)
    losses = [_log_loss(lam * p_knn + (1 - lam) * p_model, train) for lam in _LAMBDAS]
    lam = _LAMBDAS[int(np.argmin(losses))]

    indices, distances = _find_nearest(learner.represent(params, test.x), keys)
    votes = _vote(train, indices, distances, bandwidth, classes)
    probs = lam * votes + (1 - lam) * softmax(learner.predict(params, test.x))

    return {
        "loss": _log_loss(probs, test),
        "accuracy": float(np.average(probs.argmax(1) == test.y, weights=test.normalized_weights())),
    }


def _find_nearest(queries: Array, keys: Array, leave_one_out: bool = False) -> tuple[Array, Array]:
    """Return the indices and distances of each query's nearest keys; ``leave_one_out`` excludes the query itself."""
    squared_norms = (keys**2).sum(1)
    nearest_indices = []
    nearest_distances = []
    for start in range(0, len(queries), _BLOCK_SIZE):  # all distances at once may not fit into memory
        block = queries[start : start + _BLOCK_SIZE]
        squared_distances = (block**2).sum(1)[:, None] + squared_norms - 2 * block @ keys.T
        distances = np.sqrt(np.maximum(squared_distances, 0.0))
        if leave_one_out:
            distances[np.arange(len(block)), np.arange(start, start + len(block))] = np.inf

        indices = np.argsort(distances, axis=1, kind="stable")[:, :_K].copy()  # frees the full argsort
        nearest_indices.append(indices)
        nearest_distances.append(np.take_along_axis(distances, indices, axis=1))

    return np.concatenate(nearest_indices), np.concatenate(nearest_distances)


def _vote(train: Examples, indices: Array, distances: Array, bandwidth: float, classes: int) -> Array:
    """Return the kNN class probabilities, shape (queries, classes), from the neighbours' indices and distances."""
    # The bandwidth is 0 if most examples have duplicates.
    weights = np.exp(-distances / (bandwidth or 1.0))
    sample_weights = train.normalized_weights()
    if sample_weights is not None:
        weights = weights * sample_weights[indices]

    probs = np.full((len(indices), classes), _MIN_PROB)
    np.add.at(probs, (np.arange(len(indices))[:, None], train.y[indices]), weights)
    probs /= probs.sum(1, keepdims=True)
    return probs


def _log_loss(probs: Array, examples: Examples) -> float:
    p_true = probs[np.arange(len(examples)), examples.y]
    return float(np.average(-np.log(np.maximum(p_true, _MIN_PROB)), weights=examples.normalized_weights()))
