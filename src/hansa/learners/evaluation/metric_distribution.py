"""The distribution of a metric across parties, which shows how fair a model is to them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.learners.metrics import TOTAL_WEIGHT, WITHHELD, Better, Declarations, Metric, direction, values


def add_total_weight(metrics: Mapping[str, float], test: Examples) -> dict[str, float]:
    """Return a party's metrics with the total weight of its test examples, if they have weights."""
    if test.weights is None:
        return dict(metrics)
    return {**metrics, TOTAL_WEIGHT: test.total}


def _get_weight(scores: Mapping[str, float]) -> float:
    """Return a party's weight in a mean: its total sample weight if that is valid, or else its number of examples."""
    weight = scores.get(TOTAL_WEIGHT, 0.0)
    return weight if 0 < weight < math.inf else scores["examples"]


def select_measured(parties: Mapping[str, Mapping[str, float]]) -> dict[str, Mapping[str, float]]:
    """Return the reports of the parties other than those whose nodes withheld all metrics."""
    return {name: scores for name, scores in parties.items() if WITHHELD not in scores or scores["examples"]}


def count_parties(parties: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Return the numbers of the parties that withheld metrics and of those that reported some, unless they are 0."""
    counts = {
        f"party_{WITHHELD}": sum(WITHHELD in scores for scores in parties.values()),
        "party_count": len(select_measured(parties)),
    }
    return {name: float(count) for name, count in counts.items() if count}


def distribution(
    parties: Mapping[str, Mapping[str, float]], custom_metrics: Mapping[str, Metric] | None = None
) -> dict[str, float]:
    """Summarize each metric across parties: pooled value, unweighted mean, median and worst decile.

    :mod:`hansa.learners.metrics` defines the pooled value. The worst decile is the mean over the worst 10% of the
    parties, at least one; it is omitted if the metric's direction is unknown.

    >>> distribution({"a": {"accuracy": 1.0, "examples": 3.0}, "b": {"accuracy": 0.5, "examples": 1.0}})["party_accuracy"]
    0.875

    Args:
        parties: each party's metrics, their sufficient statistics, and a count of ``examples``. Parties with a
            missing or undefined (NaN) metric are skipped for that metric, but a NaN loss propagates. A party's
            total sample weight, from :func:`add_total_weight`, replaces its count. The parties whose nodes withheld metrics
            are counted in ``party_metrics_withheld``.
        custom_metrics: the learner's custom metrics, by name.
    """
    result = count_parties(parties)
    parties = select_measured(parties)
    all_entries = {key: value for scores in parties.values() for key, value in scores.items()}
    for name in values(all_entries):
        if name in ("examples", WITHHELD):
            continue

        reports = [scores for scores in parties.values() if name in scores]
        # A NaN loss means that training diverged, which must show. Any other NaN is a metric that is undefined there.
        defined = [scores for scores in reports if name == "loss" or not math.isnan(scores[name])]
        if not defined:
            continue

        party_values = np.array([scores[name] for scores in defined])
        weights = np.array([_get_weight(scores) for scores in defined])
        pooled = _pool_metric(name, reports, custom_metrics or {})
        if pooled is None:
            pooled = float(np.average(party_values, weights=weights))

        result[f"party_{name}"] = pooled
        result[f"party_{name}_mean"] = float(party_values.mean())
        result[f"party_{name}_median"] = float(np.median(party_values))

        better = direction(name, custom_metrics)
        if better is not None:
            result[f"party_{name}_worst_decile"] = _average_worst_decile(party_values, better)

    return result


def _average_worst_decile(party_values: Array, better: Better) -> float:
    """Return the mean of the worst tenth of the values, and of at least one."""
    ordered = np.sort(party_values)
    decile_size = max(1, len(party_values) // 10)
    worst = ordered[-decile_size:] if better == "smaller" else ordered[:decile_size]
    return float(worst.mean())


def list_sums(name: str, scores: Mapping[str, float]) -> list[float]:
    """Return a metric's sufficient statistics, which a party reports as ``name:0``, ``name:1`` and so on."""
    sums: list[float] = []
    while (key := f"{name}:{len(sums)}") in scores:
        sums.append(scores[key])
    return sums


def pool_sums(parties: Sequence[Mapping[str, float]]) -> dict[str, list[float]]:
    """Return each metric's sufficient statistics, summed over the parties that report it, unless their lengths differ.

    The entry ``examples`` has the parties' number of examples, and their total weight in a mean.

    >>> pool_sums([{"f1": 1.0, "f1:0": 2.0, "examples": 4.0}, {"f1": 0.5, "f1:0": 1.0, "examples": 3.0}])
    {'f1': [3.0], 'examples': [7.0, 7.0]}
    """
    pooled = {}
    for name in dict.fromkeys(name for scores in parties for name in values(scores)):
        rows = [list_sums(name, scores) for scores in parties if name in scores]
        if rows[0] and len({len(row) for row in rows}) == 1:
            pooled[name] = np.sum(rows, axis=0).tolist()

    n_examples = sum(scores["examples"] for scores in parties)
    total_weight = sum(_get_weight(scores) for scores in parties)
    return {**pooled, "examples": [n_examples, total_weight]}


def _pool_metric(
    name: str, parties: Sequence[Mapping[str, float]], custom_metrics: Mapping[str, Metric]
) -> float | None:
    """Compute a pooled metric from the parties' sufficient statistics; None if any are missing or differ in length."""
    if f"{name}:0" not in parties[0]:
        return None

    metric = custom_metrics.get(name)
    if metric is None and registry.may_find("metrics", name):
        metric = registry.find("metrics", name)

    rows = [list_sums(name, scores) for scores in parties]
    have_same_length = len({len(row) for row in rows}) == 1
    if metric is None or metric.sums is None or not have_same_length:
        return None

    pooled = metric.value(np.sum(rows, axis=0))
    return pooled if math.isfinite(pooled) else None


def smaller_is_better(metric: str, *, declared: Declarations | None = None) -> bool:
    """Return whether lower values of the named metric are better, as for a loss. What is ``declared`` precedes its name.

    >>> smaller_is_better("test_loss"), smaller_is_better("party_perplexity"), smaller_is_better("accuracy")
    (True, True, False)
    """
    return direction(metric, declared) == "smaller"
