"""The metrics that the guest computes from its labels, on held-out rows in training and on the rows of a prediction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias

from hansa.config import registry
from hansa.core.tensor import Array
from hansa.learners.metrics import measure, values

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


def compute_metrics(kind: Targets, target: Array, predicted: Array) -> dict[str, float]:
    """Return the metrics under their names in a run, such as ``test_roc_auc``; empty if there are no rows."""
    if not len(target):
        return {}
    metrics = {name: registry.find("metrics", name) for name in METRICS[kind]}
    measured = measure(metrics, target, predicted, numbers=kind != "classes")
    return {f"test_{name}": value for name, value in values(measured).items()}
