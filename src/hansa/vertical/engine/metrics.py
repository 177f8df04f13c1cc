"""The metrics that the guest computes from its labels, on held-out rows in training and on the rows of a prediction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias

import numpy as np

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.party import Party
from hansa.core.row_keys import number_groups
from hansa.core.tensor import Array
from hansa.data.readers.persons import hash_identifiers
from hansa.learners.boosting.concordance import compute_c_index
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.metrics import bind_weights, mae, measure, mse, r2, values

Targets: TypeAlias = Literal["classes", "numbers", "counts", "medians", "times"]
"""The kind of target that a model predicts."""

METRICS: Final[Mapping[Targets, tuple[str, ...]]] = {
    "classes": ("accuracy", "roc_auc", "ks", "lift", "log_loss"),
    "numbers": ("root_mean_squared_error", "r2"),
    "counts": ("root_mean_squared_error", "mean_absolute_error"),
    "medians": ("mean_absolute_error", "root_mean_squared_error"),
    "times": ("c_index",),
}
"""The metrics for each kind of target."""


def compute_metrics(kind: Targets, target: Array, predicted: Array, weights: Array | None = None) -> dict[str, float]:
    """Return the metrics under their names in a run, such as ``test_roc_auc``; empty if no row counts.

    A row of weight 2 counts as two rows.
    """
    if not len(target) or (weights is not None and not weights.any()):
        return {}

    if kind == "times":
        measured = {"c_index": compute_c_index(target, predicted, weights)}
    elif kind != "classes":
        measured = measure_errors(target.astype(np.float64), predicted.reshape(target.shape), weights)
    else:
        metrics = {name: registry.find("metrics", name) for name in METRICS[kind]}
        measured = values(measure(bind_weights(metrics, weights), target, predicted))

    return {f"test_{name}": measured[name] for name in METRICS[kind]}


def check_guest_metrics(me: Party, metrics: Mapping[str, float], rows: Array, target: Array) -> dict[str, float]:
    """Return the metrics that may leave the guest's node, given the indices of their rows in its table, and the targets."""
    if me.data.output_checker is None:
        return dict(metrics)

    released, _ = check_metrics(me.data.output_checker, metrics, select_rows(me.data.train, rows, target), len(rows))
    return dict(released)


def select_rows(table: Examples, rows: Array, target: Array) -> Examples:
    """Return some rows of the guest's table with these targets, their weights and their persons, and without features."""
    weights = table.weights
    persons = None if table.persons is None else table.persons[rows]
    if persons is None:
        persons = _number_repeated_ids(table.ids[rows])

    return Examples(
        x=np.zeros((len(rows), 0)),
        y=target,
        weights=None if weights is None else weights[rows],
        persons=persons,
    )


def _number_repeated_ids(ids: Array) -> Array | None:
    """Return a person for each ID; None if they all differ."""
    persons = number_groups(hash_identifiers(ids))
    return None if len(np.unique(persons)) == len(persons) else persons


def measure_errors(target: Array, predicted: Array, weights: Array | None) -> dict[str, float]:
    """Return the weighted regression metrics for targets and predictions of equal shape."""
    # A large offset would cancel the digits of the variance in R^2, so the targets are centered.
    errors = predicted - target
    shifted = target - target[0]
    centered = shifted - np.average(shifted, axis=0, weights=weights)

    metrics = bind_weights({"mse": mse, "mae": mae, "r2": r2}, weights)
    return {
        "root_mean_squared_error": float(np.sqrt(metrics["mse"](target, predicted))),
        "mean_absolute_error": metrics["mae"](target, predicted),
        "r2": metrics["r2"](centered, centered + errors),
    }
