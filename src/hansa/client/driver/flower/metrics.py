"""The choice between the weighted mean and the plain total of each metric, of which a secure sum gives the app one.

A mean that is weighted by examples suits a loss, but falsifies a count or a plain mean, for which the total is needed.
Both together would reveal more, up to the single values of two parties. So before anything is summed, the strategy is
tried on made-up replies that differ widely. One metric after the other is then replaced by what each kind of sum would
deliver, and gets the kind with which the strategy's result stays the same. For a maximum or a median there is none.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import numpy as np

from hansa.client.driver.flower.trial import NeedsSingleReplies, Outcome, Report, Trial
from hansa.client.flower_app import unescape_metric

_LIST_ITEM: Final = re.compile(r"(?P<name>.+)\[(?P<index>\d+)\]")
_MIN_EXAMPLES: Final = 20
"""The number of examples in the first made-up reply, and the largest made-up count."""


def choose_totals(
    trial: Trial, names: Collection[str], optional: Collection[str], earlier: Mapping[str, bool]
) -> tuple[dict[str, bool], list[str]]:
    """Find out which metrics a strategy needs as plain totals.

    Args:
        trial: the strategy, with its messages.
        names: the metrics.
        optional: those that some of the parties do not report.
        earlier: the choices of earlier trials, to which the parties hold the app.

    Returns:
        Whether each metric needs its total; and the metrics that the strategy aggregates rightly, but of which it also
        prints, saves or keeps something that the sum cannot give.

    Raises:
        NeedsSingleReplies: neither kind of sum gives the strategy's result.
    """
    samples = _make_samples(len(trial.messages), names, optional)
    expected = [trial.run(sample) for sample in samples]
    trial.require_success(*expected)

    def rate(candidate: Sequence[Sequence[Report]]) -> tuple[float, list[Outcome]]:
        outcomes = [trial.run(sample) for sample in candidate]
        return sum(_count_changes(trial, *pair) for pair in zip(expected, outcomes, strict=True)), outcomes

    # Most strategies take the weighted mean of every metric.
    is_total = dict.fromkeys(names, False)
    if not any(map(earlier.get, names)):
        changes, _ = rate([_pool_counts(_pool(sample, names, is_total=False)) for sample in samples])
        if not changes:
            return is_total, []

    misreported = []
    for stem, items in _group_lists(names).items():
        metric = unescape_metric(stem)
        kinds = [earlier[items[0]]] if items[0] in earlier else [False, True]
        candidates = {kind: [_pool(sample, items, is_total=kind) for sample in samples] for kind in kinds}
        ratings = {kind: rate(candidate) for kind, candidate in candidates.items()}

        best = min(kinds, key=lambda kind: ratings[kind][0])
        changes, expected = ratings[best]
        if changes == math.inf:
            remedy = "use it in one way throughout the run: in a sum, a plain mean, or a mean weighted by examples"
            raise NeedsSingleReplies(f"{trial.name} needs more than one sum of the metric {metric!r}", remedy)
        if changes:
            misreported.append(metric)

        samples = candidates[best]
        is_total |= dict.fromkeys(items, best)

    changes, _ = rate([_pool_counts(sample) for sample in samples])
    if changes == math.inf:
        raise NeedsSingleReplies(f"{trial.name} computes a metric from each node's own number of examples")
    return is_total, misreported


def make_reports(size: int, examples: int, metrics: Mapping[str, float], holders: Mapping[str, int]) -> list[Report]:
    """Return the reports of ``size`` replies that stand for a secure sum.

    Args:
        size: the number of replies.
        examples: the total number of examples, to which those of the replies add up.
        metrics: the weighted means, which every reply gets, and the totals.
        holders: for each total, the number of parties that contributed to it. As many replies share it.

    >>> make_reports(2, 31, {"loss": 0.5, "correct": 9.0}, {"correct": 2})
    [(16, {'loss': 0.5, 'correct': 5}), (15, {'loss': 0.5, 'correct': 4})]
    """
    reports: list[Report] = [(int(count), {}) for count in _split_total(max(examples, size), size)]
    for name, value in metrics.items():
        shares = _split_total(value, holders[name]) if name in holders else [value] * size
        for (_, own), share in zip(reports, shares, strict=False):
            own[name] = share
    return reports


def restore_metrics(flat: Mapping[str, float]) -> dict[str, Any]:
    """Return metrics under the app's own names, with the items ``name[0]``, ``name[1]`` and so on joined into a list."""
    metrics: dict[str, Any] = {}
    for stem, names in _group_lists(flat).items():
        metric = unescape_metric(stem)
        by_index = {int(match["index"]): flat[name] for name in names if (match := _LIST_ITEM.fullmatch(name))}
        if by_index:
            items = [by_index.get(index, math.nan) for index in range(max(by_index) + 1)]
            metrics[metric] = np.array(items).tolist()  # flwr allows only one type in a list
        else:
            metrics[metric] = flat[names[0]]
    return metrics


def _group_lists(names: Collection[str]) -> dict[str, list[str]]:
    """Return the names of the items of each of the app's metrics. A single number has one."""
    groups: dict[str, list[str]] = {}
    for name in names:
        match = _LIST_ITEM.fullmatch(name)
        groups.setdefault(match["name"] if match else name, []).append(name)
    return groups


def _split_total(total: float, count: int) -> Sequence[float]:
    """Return nearly equal shares. Those of an integer are integers, so that the app's sum of them is exact."""
    if not float(total).is_integer():
        return [total / count] * count

    share, remainder = divmod(int(total), count)
    return [share + 1] * remainder + [share] * (count - remainder)


def _make_samples(size: int, names: Collection[str], optional: Collection[str]) -> list[list[Report]]:
    """Return two sets of made-up reports, one with counts and one with rates, since a strategy may work with only one."""
    generator = np.random.default_rng(0)  # noqa: TID251 - this process has no plan to derive a key from

    # The values are skewed and grow with the number of examples, so that all the usual averages of them differ.
    positions = (np.arange(size)[:, None] + generator.uniform(0.5, 1.0, (size, len(names)))) / size
    rates = positions**2
    counts = np.ceil(_MIN_EXAMPLES * rates).astype(int)

    samples = []
    for table in (counts, rates):
        rows = [dict(zip(names, row, strict=True)) for row in table.tolist()]
        rows[-1] = {name: value for name, value in rows[-1].items() if name not in optional}
        samples.append([(_MIN_EXAMPLES * (index + 1), row) for index, row in enumerate(rows)])
    return samples


def _pool(reports: Sequence[Report], names: Collection[str], *, is_total: bool) -> list[Report]:
    """Return the reports with the named metrics replaced by what a secure sum of them would deliver."""
    pooled: dict[str, float] = {}
    holders = {}
    for name in names:
        weights, values = zip(*((count, own[name]) for count, own in reports if name in own), strict=True)
        pooled[name] = sum(values) if is_total else float(np.average(values, weights=weights))
        if is_total:
            holders[name] = len(values)

    delivered = make_reports(len(reports), 0, pooled, holders)
    return [(count, own | shares) for (count, own), (_, shares) in zip(reports, delivered, strict=True)]


def _pool_counts(reports: Sequence[Report]) -> list[Report]:
    """Return the reports with equal shares of their total number of examples."""
    counts = _split_total(sum(count for count, _ in reports), len(reports))
    return [(int(count), own) for count, (_, own) in zip(counts, reports, strict=True)]


def _count_changes(trial: Trial, expected: Outcome, found: Outcome) -> float:
    """Return how many of a strategy's recorded numbers have changed; infinity if its result has."""
    if expected.error:
        return 0
    if found.error or _count_differences(expected.returned, found.returned):
        return math.inf
    return _count_differences(expected.recorded, found.recorded) if trial.have_same_model(expected, found) else math.inf


def _count_differences(first: Sequence[float], second: Sequence[float]) -> int:
    if len(first) != len(second):
        return max(len(first), len(second))
    return int(np.count_nonzero(~np.isclose(first, second, rtol=1e-5, atol=1e-9)))
