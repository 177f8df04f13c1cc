"""A model's held-out scores as one vector, which one person changes by an L2 norm of at most 1.

Each row adds a vector of norm at most 1, and the k rows of a person count 1/k each. The vector's size follows from the
model alone. An invalid row adds nothing, because an error would reveal it. :mod:`.noised_assessing` reads the noisy sum.

*Classes.* A task is one class against the rest, and has a histogram h of the log-odds for each side. The scores of a rare
outcome lie in a narrow range that nobody knows in advance, so the grid must be wide and fine. Noise on each of its B bins
would add up to sqrt(B) standard deviations in a cumulative count. The vector therefore holds C h, where C C is the matrix
of prefix sums (a matrix mechanism). A cumulative count then has at most 2.7 standard deviations, as with seven plain bins.

*Labels.* A multi-label model with K labels has the vector of a binary classifier for each, divided by sqrt(K). An unknown
label adds nothing to its part.

*Regression.* The target and the prediction are clipped to the public range, which is mapped to [-1, 1]. With the target u
and the error e, which is clipped to [-1, 1] too, a row adds a weighted (1, u, u^2, e^2, e^4).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Scale
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.learners.evaluation.model_scores import convert_to_probabilities
from hansa.learners.evaluation.score_totals import MAX_CLASSES
from hansa.privacy.persons import count_own_rows

BINS: Final = 128
EDGES: Final = 1 / (1 + np.exp(-3 * np.sinh(np.arange(1 - BINS // 2, BINS // 2) / 30)))
"""The probabilities between the bins. In log-odds they reach from -12 to 12, with steps of 0.1 at 50% and 0.2 at 0.5%."""
MOMENT_WEIGHTS: Final = np.sqrt([0.04, 0.16, 0.25, 0.5, 0.05])
"""The factors of a regression's five terms. Their squares add up to 1, and favour the terms on which R² depends most."""


@final
@dataclass(frozen=True)
class BoundedLayout:
    """What a vector holds: the scores of this many ``classes`` or, with 0, the errors within ``target_range``.

    A multi-label model has 2 classes for each of its ``n_labels``.
    """

    scale: Scale
    classes: int
    target_range: tuple[float, float] = (-1.0, 1.0)
    n_labels: int = 1

    @property
    def labels(self) -> range:
        """The positive class of each task. Two classes need only one task."""
        return range(1, 2) if self.classes == 2 else range(self.classes)

    @property
    def size(self) -> int:
        """The length of the vector."""
        return self.n_labels * len(self.labels) * 2 * BINS if self.classes else len(MOMENT_WEIGHTS)

    @property
    def side_weights(self) -> Array:
        """The factors of a task's negative and positive histogram. Of K > 2 tasks, a row is a negative in K - 1."""
        if self.classes == 2:
            return np.ones(2)
        return np.array([math.sqrt(0.5 / (self.classes - 1)), math.sqrt(0.5)])


@cache
def get_strategy() -> Array:
    """Return the lower-triangular square root of the matrix of prefix sums, scaled to a largest column norm of 1."""
    # These are the coefficients of the power series of 1 / sqrt(1 - x).
    coefficients = np.append(1.0, np.cumprod(1 - 0.5 / np.arange(1, BINS)))
    lags = np.subtract.outer(np.arange(BINS), np.arange(BINS))
    return np.tril(coefficients[np.abs(lags)] / np.linalg.norm(coefficients))


def find_layout(
    learner: Any, params: Params, shape: tuple[int, ...], target_range: tuple[float, float] | None
) -> BoundedLayout | str:
    """Return the layout for a model whose examples have this ``shape``, or else a clause that says why there is none."""
    probe = np.zeros((1, *shape), np.float32)
    scale = learner.output_type(params, probe)
    with np.errstate(all="ignore"):
        n_outputs = np.size(learner.predict(params, probe))

    if n_outputs > (1 if scale == "numbers" else MAX_CLASSES):
        return f"a model with {n_outputs} outputs cannot be evaluated under differential privacy"
    if scale == "label_logits":
        return BoundedLayout(scale, classes=2, n_labels=n_outputs)
    if scale != "numbers":
        return BoundedLayout(scale, classes=max(2, n_outputs))
    if target_range is None:
        return "under differential privacy, R² needs a range for the plan's target in [codebook]"
    return BoundedLayout(scale, classes=0, target_range=target_range)


def sum_bounded_scores(layout: BoundedLayout, learner: Any, params: Params, examples: Examples) -> Array:
    """Return the vector of some examples. The learner's prediction for a row must not depend on the other rows."""
    if not len(examples) or examples.y.size != len(examples) * layout.n_labels:
        return np.zeros(layout.size)

    shares = np.ones(len(examples))
    if examples.persons is not None:
        shares /= count_own_rows(examples.persons)

    with np.errstate(all="ignore"):
        scores = _predict_rows(layout, learner, params, examples.x)
        if layout.n_labels > 1:
            return _bound_label_scores(layout, examples.y, scores, shares)
        return bound_scores(layout, examples.y.ravel().astype(np.float64), scores, shares)


def _predict_rows(layout: BoundedLayout, learner: Any, params: Params, x: Array) -> Array:
    """Return each row's probabilities or its predicted number, and NaN for a row on which the learner fails."""
    try:
        output = np.asarray(learner.predict(params, x), np.float64).reshape(len(x), -1)
    except Exception:
        if len(x) == 1:
            return np.full((1, layout.n_labels if layout.n_labels > 1 else layout.classes or 1), np.nan)

        # One row must not decide whether the others count.
        return np.concatenate([_predict_rows(layout, learner, params, half) for half in np.array_split(x, 2)])

    return convert_to_probabilities(output, layout.scale) if layout.classes else output


def bound_scores(layout: BoundedLayout, target: Array, scores: Array, shares: Array) -> Array:
    """Return the sum of the rows' vectors, each multiplied by its share. ``scores`` has a column per class, or one."""
    has_target = np.isin(target, np.arange(layout.classes)) if layout.classes else np.isfinite(target)
    is_valid = has_target & np.isfinite(scores).all(axis=1)

    add_up = _sum_histograms if layout.classes else _sum_moments
    return add_up(layout, target[is_valid], scores[is_valid], shares[is_valid])


def _bound_label_scores(layout: BoundedLayout, target: Array, scores: Array, shares: Array) -> Array:
    """Do as :func:`bound_scores` does for a multi-label model, whose ``target`` and ``scores`` have a column per label."""
    binary_layout = BoundedLayout(layout.scale, classes=2)
    parts = [
        bound_scores(binary_layout, labels, np.column_stack([1 - probabilities, probabilities]), shares)
        for labels, probabilities in zip(target.T, scores.T, strict=True)
    ]
    return np.concatenate(parts) / math.sqrt(layout.n_labels)


def _sum_histograms(layout: BoundedLayout, target: Array, scores: Array, shares: Array) -> Array:
    histograms = []
    for label in layout.labels:
        cells = np.searchsorted(EDGES, scores[:, label], side="right") + np.where(target == label, BINS, 0)
        histograms.append(np.bincount(cells, shares, minlength=2 * BINS).reshape(2, BINS))

    weighted = np.array(histograms) * layout.side_weights[:, None]
    return np.ravel(weighted @ get_strategy().T)


def _sum_moments(layout: BoundedLayout, target: Array, scores: Array, shares: Array) -> Array:
    scaled_target = np.interp(target, layout.target_range, (-1.0, 1.0))
    scaled_prediction = np.interp(scores[:, 0], layout.target_range, (-1.0, 1.0))
    error = scaled_prediction - scaled_target

    terms = np.array([np.ones(len(target)), scaled_target, scaled_target**2, error**2, error**4])
    sums: Array = np.nan_to_num(terms).clip(-1.0, 1.0) @ shares
    return np.asarray(MOMENT_WEIGHTS * sums)
