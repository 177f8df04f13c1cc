"""The guest's loss in split learning: row weights, and real targets that the top model sees standardized.

In this module, ``scale`` is the result of :func:`fit_target_scale`: the targets' center and standard deviation, or None if
they are not standardized. ``weights`` are the row weights, or None.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hansa.config import registry
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Shard
from hansa.core.introspection import implements
from hansa.core.learner import Learner, SupportsSampleWeights, SupportsSplit
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners import MLP
from hansa.learners.metrics import measure, values
from hansa.learners.training.loss_checks import are_regression_targets
from hansa.vertical.engine.metrics import measure_errors
from hansa.vertical.engine.row_weights import compute_moments

_HOMOGENEOUS_LOSSES = ("mse", "mae", "l1")
"""Losses whose minimizer follows a change of the target's unit and offset."""


def adapt_top(top: Learner, data: Shard, y: Array, *, is_default: bool) -> Learner:
    """Return the top model with the loss that suits the guest's targets ``y``, if the plan leaves that open."""
    if not isinstance(top, MLP) or not (is_default or top.loss == "auto"):
        return top

    # A table's reader has already told classes from numbers, but an array may hold its class labels as floats.
    is_table = data.dataset is not None and data.dataset.has_table
    has_numbers = y.dtype.kind == "f" if is_table or top.loss == "auto" else are_regression_targets(y)
    return replace(top, loss="mse" if has_numbers and top.classes is None else "cross_entropy")


def is_regression(top: Learner) -> bool:
    """Return whether the top model's loss is the squared or the absolute error."""
    return get_learner_facts(top).loss in _HOMOGENEOUS_LOSSES


def fit_target_scale(top: Learner, y: Array, weights: Array | None) -> Array | None:
    """Return the center and scale of each output, shape (2, outputs); None unless the top model is a regression.

    Raises:
        ConfigError: one of its metrics cannot take row weights.
    """
    metric_names = get_learner_facts(top).metrics or ()
    has_only_built_in_metrics = all(
        isinstance(name, str) and name in registry.BUILT_IN["metrics"] for name in metric_names
    )
    if not is_regression(top) or y.ndim > 2 or not has_only_built_in_metrics:
        return None

    if weights is not None:
        weighted_metrics = _measure_standard(np.zeros(1), np.zeros(1), None).keys()  # only the names are needed
        unweighted_metrics = set(metric_names) - weighted_metrics
        if unweighted_metrics:
            raise ConfigError(
                f"the metric '{min(unweighted_metrics)}' counts all rows alike; remove it from top.metrics, or weight="
            )

    return np.stack(compute_moments(y.reshape(len(y), -1), weights))


def require_weight_support(top: Learner) -> None:
    """Check that the top model's metrics use row weights.

    Raises:
        ConfigError: they do not.
    """
    if not implements(top, SupportsSampleWeights):
        raise ConfigError(f"SplitLearning.top: {type(top).__name__} does not support sample weights; remove weight=")
    top.check_weights()


def restore_outputs(output: Array, scale: Array | None) -> Array:
    """Return the top model's outputs in the targets' units."""
    if scale is None:
        return output
    center, std = scale
    restored: Array = output * std + center
    return restored


def compute_loss_and_grad(
    top: SupportsSplit, output: Array, y: Array, weights: Array | None, scale: Array | None
) -> tuple[float, Array]:
    """Return a batch's weighted loss in the targets' units, and the gradient of the standardized one."""
    targets = y
    if scale is not None:
        center, std = scale
        targets = ((y.reshape(len(y), -1) - center) / std).astype(output.dtype)

    loss, grad = top.loss_and_grad(output, targets)
    if weights is not None:
        grad = (grad.T * weights).T.astype(grad.dtype)  # Transposing puts the rows last, so the weights broadcast.

    # The learner's loss is unweighted and in standardized units, so either option needs another value to report.
    if scale is not None:
        _, std = scale
        errors = np.abs(output - targets) * std
        if get_learner_facts(top).loss == "mse":
            errors = errors**2
        losses = errors.mean(axis=1)
        loss = float(np.mean(losses if weights is None else losses * weights))
    elif weights is not None:
        loss = _compute_weighted_loss(top, output, y, weights)

    return loss, grad


def _compute_weighted_loss(top: SupportsSplit, output: Array, y: Array, weights: Array) -> float:
    """Return the weighted mean loss. A learner returns only the mean of its rows, so each distinct weight takes one call."""
    weighted_losses = []
    for weight in np.unique(weights):
        rows = weights == weight
        mean_loss, _ = top.loss_and_grad(output[rows], y[rows])
        weighted_losses.append(float(weights[rows].sum()) * mean_loss)

    total: float = sum(weighted_losses)
    return total / len(y)


def evaluate_regression(top: Learner, y: Array, predicted: Array, weights: Array | None) -> dict[str, float]:
    """Return the top model's loss and metrics for predictions in the targets' units."""
    predicted = predicted.reshape(y.shape)
    metric_names = get_learner_facts(top).metrics
    if metric_names is None:
        metric_names = ("mse", "mae")

    standard = _measure_standard(y, predicted, weights)
    other_metrics = {name: registry.find("metrics", name) for name in metric_names if name not in standard}
    measured = standard | values(measure(other_metrics, y, predicted, numbers=True))

    loss_name = "mse" if get_learner_facts(top).loss == "mse" else "mae"
    return {"loss": standard[loss_name]} | {name: measured[name] for name in metric_names}


def _measure_standard(y: Array, predicted: Array, weights: Array | None) -> dict[str, float]:
    """Return the regression metrics that support row weights, under each of their names."""
    errors = measure_errors(y.astype(np.float64), predicted, weights)
    rmse = errors["root_mean_squared_error"]
    mae = errors["mean_absolute_error"]
    return errors | {"mse": rmse**2, "mean_squared_error": rmse**2, "rmse": rmse, "mae": mae}
