"""The distribution of a metric across parties, which shows how fair a model is to them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.learners.metrics import Metric, direction, values

_TOTAL_WEIGHT: Final = "examples:weight"
"""The key of a party's total sample weight. Like every sufficient statistic, it is not reported as a metric."""


def add_total_weight(metrics: Mapping[str, float], test: Examples) -> dict[str, float]:
    """Return a party's metrics with the total weight of its test examples, if they have weights."""
    if test.weights is None:
        return {**metrics}
    return {**metrics, _TOTAL_WEIGHT: test.total}


def _get_weight(scores: Mapping[str, float]) -> float:
    weight = scores.get(_TOTAL_WEIGHT, 0.0)
    return weight if 0 < weight < math.inf else scores["examples"]


def distribution(
    parties: Mapping[str, Mapping[str, float]], custom_metrics: Mapping[str, Metric] | None = None
) -> dict[str, float]:
    """Summarize each metric across parties: pooled value, unweighted mean, median and worst decile.

    :mod:`hansa.learners.metrics` defines the pooled value. The worst decile is the mean over the worst 10% of the
    parties, at least one; it is omitted if the metric's direction is unknown.

    >>> distribution({"a": {"accuracy": 1.0, "examples": 3.0}, "b": {"accuracy": 0.5, "examples": 1.0}})["party_accuracy"]
    0.875

    Args:
        parties: each party's metrics, their sufficient statistics, and a positive count of ``examples``. Parties with a
            missing or undefined (NaN) metric are skipped for that metric, but a NaN loss propagates. A party's
            total sample weight, from :func:`add_total_weight`, replaces its count.
        custom_metrics: the learner's custom metrics, by name.
    """
    if not parties:
        return {}

    result: dict[str, float] = {"party_count": float(len(parties))}
    names = dict.fromkeys(name for scores in parties.values() for name in values(scores) if name != "examples")
    for name in names:
        reports = [s for s in parties.values() if name in s and (name == "loss" or not math.isnan(s[name]))]
        if not reports:
            continue

        weights = np.array([_get_weight(scores) for scores in reports])
        party_values = np.array([scores[name] for scores in reports])
        pooled = _pool_metric(name, [scores for scores in parties.values() if name in scores], custom_metrics or {})
        result[f"party_{name}"] = float(np.average(party_values, weights=weights)) if pooled is None else pooled
        result[f"party_{name}_mean"] = float(party_values.mean())
        result[f"party_{name}_median"] = float(np.median(party_values))

        better = direction(name, custom_metrics)
        if better is not None:
            ordered = np.sort(party_values)
            decile_size = max(1, len(party_values) // 10)
            worst = ordered[-decile_size:] if better == "smaller" else ordered[:decile_size]
            result[f"party_{name}_worst_decile"] = float(worst.mean())

    return result


def _pool_metric(
    name: str, parties: Sequence[Mapping[str, float]], custom_metrics: Mapping[str, Metric]
) -> float | None:
    """Compute a pooled metric from the parties' sufficient statistics; None if any are missing or differ in length."""
    if f"{name}:0" not in parties[0]:
        return None

    rows = []
    for scores in parties:
        row: list[float] = []
        while (key := f"{name}:{len(row)}") in scores:
            row.append(scores[key])
        rows.append(row)

    metric = custom_metrics.get(name) or (
        registry.find("metrics", name) if registry.may_find("metrics", name) else None
    )
    if metric is None or metric.sums is None or len({len(row) for row in rows}) > 1:
        return None

    pooled = metric.value(np.sum(rows, axis=0))
    return pooled if math.isfinite(pooled) else None


def smaller_is_better(metric: str) -> bool:
    """Return whether lower values of the named metric are better, as for a loss.

    >>> smaller_is_better("test_loss"), smaller_is_better("party_perplexity"), smaller_is_better("accuracy")
    (True, True, False)
    """
    return direction(metric) == "smaller"
