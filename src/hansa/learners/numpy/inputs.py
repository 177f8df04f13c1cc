"""Validation of a party's examples and their conversion to the arrays that the NumPy engines read.

In every function, ``name`` identifies the learner in errors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from hansa.core.examples import UNKNOWN_LABEL, Examples
from hansa.core.model.bends import append_bends
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.numpy.batches import Pool
from hansa.learners.numpy.network import Network

_CHECK_BATCH_SIZE: Final = 4096
"""The number of examples checked at once, which bounds the temporary copy."""
_NUMERIC_KINDS: Final = "biuf"
"""NumPy's dtype kinds for booleans, signed and unsigned integers, and floats."""


def pool(name: str, network: Network, datas: Sequence[Examples]) -> Pool:
    """Gather ``datas`` into one pair of arrays, concatenating them unless they share their base arrays.

    An example's loss weight is its sample weight, normalized to mean 1 within its party, times its class weight.

    Raises:
        DataError: the number of features or outputs is wrong, or a label is not a valid class index.
    """
    # Simulated parties usually hold different rows of the same two arrays, which then need no copy. Bends
    # do need one, and it should hold only these parties' rows.
    x, y = datas[0].base
    if not network.bends and all(data.base[0] is x and data.base[1] is y for data in datas):
        rows = [np.arange(len(y)) if data.rows is None else np.asarray(data.rows, np.int64) for data in datas]
        labels = targets(name, network, y, np.concatenate(rows))
        return Pool(features(name, network, x), labels, rows, _loss_weights(network, datas, labels, rows))

    party_features = [features(name, network, data.x) for data in datas]
    party_labels = [targets(name, network, data.y, None) for data in datas]
    offsets = np.cumsum([0, *map(len, party_labels)])
    rows = [np.arange(start, end) for start, end in pairwise(offsets.tolist())]

    labels = np.concatenate(party_labels)
    loss_weights = _loss_weights(network, datas, labels, rows)

    # A party without examples may have any width, so the reshape gives it the network's.
    x = np.concatenate([part.reshape(len(part), network.widths[0]) for part in party_features])
    return Pool(x, labels, rows, loss_weights)


def _loss_weights(network: Network, datas: Sequence[Examples], y: Array, rows: Sequence[Array]) -> list[Array] | None:
    """Return each party's per-example loss weights, or None if there are neither sample nor class weights."""
    sample_weights = [data.normalized_weights() for data in datas]
    if network.class_weights is None and all(weights is None for weights in sample_weights):
        return None

    factors = [
        np.ones(len(party_rows)) if weights is None else weights
        for party_rows, weights in zip(rows, sample_weights, strict=True)
    ]
    if network.class_weights is None:
        return factors
    return [factor * class_factors(network, y[party_rows]) for factor, party_rows in zip(factors, rows, strict=True)]


def class_factors(network: Network, labels: Array) -> Array:
    """Return each example's class weight. Balanced weights sum to the number of examples."""
    if network.class_weights != "balanced":
        return np.asarray(network.class_weights, np.float64)[labels]
    counts = np.bincount(labels, minlength=network.widths[-1])
    return len(labels) / (np.count_nonzero(counts) * counts[labels])


def targets(name: str, network: Network, y: Array, used: Array | None) -> Array:
    """Return integer class indices, or regression targets or labels of shape (n, outputs).

    ``used`` lists the rows of ``y`` that the parties hold, and None stands for all. Only their labels are validated.
    """
    if network.loss == "mse":
        return values(name, network.widths[-1], y)
    if network.loss == "survival":
        return values(name, 1, y).astype(np.float64) / network.horizon
    if network.loss == "logistic":
        return _check_multilabel(name, values(name, network.widths[-1], y), used)

    labels = y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y
    used_labels = labels if used is None else labels[used]
    check_labels(name, used_labels, network.widths[-1])
    if labels.dtype.kind == "i":
        return labels

    # Only the rows in use are validated as class indices, so only they are converted to integers.
    indices = np.zeros(len(labels), np.int64)
    if used is None:
        indices[:] = used_labels.astype(np.int64)
    else:
        indices[used] = used_labels.astype(np.int64)
    return indices


def are_labels(y: Array) -> Array:
    """Return the mask of the values that multi-label targets may hold."""
    return np.asarray((y == 0) | (y == 1) | (y == UNKNOWN_LABEL))


def _check_multilabel(name: str, y: Array, used: Array | None) -> Array:
    used_labels = y if used is None else y[used]
    invalid = used_labels[~are_labels(used_labels)]
    if len(invalid):
        raise DataError(
            f"{name} got the label {invalid[0]:g}, but the loss 'logistic' needs 0 or 1, or {UNKNOWN_LABEL} for an unknown one"
        )
    return y


def values(name: str, outputs: int, y: Array) -> Array:
    """Return the targets of a regression as (n, outputs)."""
    shaped = y[:, None] if y.ndim == 1 else y.reshape(len(y), math.prod(y.shape[1:]))
    if shaped.shape[1] != outputs or shaped.dtype.kind not in _NUMERIC_KINDS:
        raise DataError(f"{name} needs numeric targets of shape (n, {outputs}), got {y.dtype} of shape {y.shape}")
    return shaped


def check_labels(name: str, labels: Array, classes: int | None) -> None:
    """Check that ``labels`` are class indices in [0, ``classes``); None sets no upper bound."""
    if labels.ndim != 1 or labels.dtype.kind not in _NUMERIC_KINDS:
        raise DataError(
            f"{name} needs class indices of shape (n,) as targets, got {labels.dtype} of shape {labels.shape};"
            f" encode the classes as integers from 0"
        )
    if labels.size == 0:
        return

    if labels.dtype.kind == "f":
        with np.errstate(invalid="ignore"):
            is_integer = labels == np.floor(labels)
        if not is_integer.all():
            invalid = labels[~is_integer][0]
            raise DataError(f"{name} got the non-integer label {invalid}; encode the classes as integers from 0")

    low = labels.min()
    high = labels.max()
    if low < 0 or (classes is not None and high >= classes):
        invalid = low if low < 0 else high
        limit = "0 or above" if classes is None else f"from 0 to {classes - 1}"
        raise DataError(
            f"{name} got the label {int(invalid)}, but class indices must be {limit}; re-encode the labels or set classes"
        )


def check_finite(name: str, data: Pool) -> None:
    """Raise a ``DataError`` that locates the first NaN or infinity in ``data``, if there is one."""
    for kind, array in (("feature", data.x), ("target", data.y)):
        if array.dtype.kind != "f":
            continue

        for rows in data.rows:
            for start in range(0, len(rows), _CHECK_BATCH_SIZE):
                is_finite = np.isfinite(array[rows[start : start + _CHECK_BATCH_SIZE]])
                if is_finite.all():
                    continue

                position = np.argwhere(~is_finite)[0].tolist()
                example = start + position[0]
                column = position[-1] if len(position) > 1 else 0
                raise DataError(
                    f"{name} found a NaN or an infinite value in {kind} {column}"
                    f" of example {example}; impute it or drop the example before training"
                )


def features(name: str, network: Network, x: Array) -> Array:
    """Return the network's inputs, shape (n, inputs): the features, followed by their bends."""
    flat = x if x.ndim == 2 else x.reshape(len(x), -1)
    if flat.dtype.kind not in _NUMERIC_KINDS:
        raise DataError(f"{name} needs numeric features, got {flat.dtype}; encode them first")
    if len(flat) and flat.shape[1] != network.n_features:
        raise DataError(
            f"{name} expects {network.n_features} features but the examples have {flat.shape[1]};"
            f" use the same columns at every party"
        )

    return append_bends(flat, network.bends) if flat.shape[1] == network.n_features else flat
