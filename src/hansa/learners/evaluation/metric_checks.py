"""The output checker's rules for metrics, which a node applies before they leave it.

The server may see a party's metrics, so the party judges them on its own rows, whatever the scope of its rules:

- All metrics rest on the evaluated rows, which must be those of ``min_rows`` people.
- Any metric but a mean over all rows may rest on a single class, as a recall does, so each class needs that many too.
- A metric that comes with counts, such as those of its true and predicted positives, is withheld if one is small.
- The score histograms of ``pooled_roc_auc`` are microaggregated, and the small bins of ``calibration_error`` merged.

A party that withholds or changes anything adds the metric :data:`~hansa.learners.metrics.WITHHELD`, and the run goes on.
Its rows may still count in the pooled AUC; see :mod:`hansa.learners.evaluation.site_totals`.

These rules do not prevent differencing: the metrics of two models that differ on one row reveal that row's target. They
also take the number of examples that a script reports on trust, and cannot tell what its own metrics rest on.
Likewise, they trust a ``Metric`` in code that the node allows to say whether it is a mean.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.disclosure import OutputChecker, Released, Subset
from hansa.core.disclosure.microaggregation import merge_small_cells
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import UNKNOWN_LABEL, Examples, LocalData
from hansa.core.metric_names import get_split, parse_metric_name, split_model
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import Progress
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.learners.evaluation import calibration
from hansa.learners.evaluation.metric_distribution import list_sums
from hansa.learners.evaluation.pooled_roc import split_counts
from hansa.learners.metrics import (
    TOTAL_WEIGHT,
    WITHHELD,
    Declarations,
    find_metric_name,
    get_traits,
    values,
)

NO_METRICS: Final = Released({})

_POOLED_ROC: Final = "pooled_roc_auc"
_NOTE: Final = RoundNote(
    Topic.MIN_ROWS,
    "some metrics would rest on too few rows, so their nodes withheld or coarsened them; a pooled metric may"
    " then be absent, or lack the sites with too few held-out people",
)


def check_metrics(
    checker: OutputChecker | None,
    metrics: Mapping[str, float],
    examples: Examples,
    count: int,
    *,
    declared: Declarations | None = None,
) -> tuple[Released, int]:
    """Return the metrics that may leave a party, and the number of examples to report with them.

    Args:
        checker: the site's; None if it has no rules.
        metrics: the metrics, with their sufficient statistics.
        examples: the examples on which they were measured.
        count: their number, which for lazy data only the learner knows.
        declared: the learner's own metrics.
    """
    if checker is None or not checker.checks_training or not values(metrics):
        return Released(dict(metrics)), count
    if not _has_enough_people(checker, examples, count):
        return Released({WITHHELD: 1.0}), 0

    has_small_class = _has_small_class(examples, checker.min_rows, is_survival="c_index" in map(_get_stem, metrics))
    min_count = _find_min_count(examples.persons, checker.min_rows)

    released = {TOTAL_WEIGHT: metrics[TOTAL_WEIGHT]} if TOTAL_WEIGHT in metrics else {}
    is_changed = False
    for name, value in values(metrics).items():
        sums = np.array(list_sums(name, metrics))
        if _is_mean(name, declared):
            safe_sums: Array | None = sums
        else:
            safe_sums = None if has_small_class else _check_sums(name, sums, min_count)

        if safe_sums is not None:
            released[name] = value
            if _get_stem(name) == "calibration_error" and len(safe_sums) == 3 * calibration.BINS:
                released[name] = calibration.calibration_error.value(safe_sums)  # the exact value rests on small bins
            released |= {f"{name}:{index}": float(part) for index, part in enumerate(safe_sums)}
        is_changed |= safe_sums is None or not np.array_equal(safe_sums, sums, equal_nan=True)

    if is_changed:
        released[WITHHELD] = 1.0
    return Released(released), count


def select_means(metrics: Mapping[str, float], declared: Declarations | None) -> dict[str, float]:
    """Return the metrics that are means over all rows, with their sufficient statistics."""
    names = {name for name in values(metrics) if _is_mean(name, declared)}
    return {key: value for key, value in metrics.items() if find_metric_name(key, metrics) in names}


def _is_mean(name: str, declared: Declarations | None) -> bool:
    own_name = name if declared and name in declared else _get_stem(name)
    return bool(get_traits(own_name, declared).is_mean)


def check_training_metrics(
    checker: OutputChecker | None, update: Update, examples: Examples, count: float, needed: Collection[str] = ()
) -> Update:
    """Return an update without its loss and other metrics if they rest on too few people.

    Args:
        checker, examples, count: as for :func:`check_metrics`.
        update: the update, whose ``scalars`` hold the metrics.
        needed: the scalars that the algorithm aggregates with, which are therefore part of the update.
    """
    if checker is None or not checker.checks_training or _has_enough_people(checker, examples, count):
        return update

    scalars = {name: value for name, value in update.scalars.items() if name in needed}
    return replace(update, scalars={**scalars, WITHHELD: 1.0})


def release_training_metrics(checker: OutputChecker | None, update: Update, examples: Examples) -> Released:
    """Return those of an update's metrics that may leave the party, for a message or a sum without the update."""
    return Released(check_training_metrics(checker, update, examples, update.weight).scalars)


def add_count(metrics: Released, count: float) -> Released:
    """Return the metrics with their number of ``examples``, as a driver gets them."""
    return add_statistics(metrics, {"examples": float(count)})


def add_statistics(metrics: Released, statistics: Mapping[str, float]) -> Released:
    """Return the metrics in one mapping with the sums, counts and flags that their party sends beside them."""
    return Released({**metrics, **statistics})


def select_values(metrics: Released) -> Released:
    """Return only the value of each metric, without its sufficient statistics and without any flag."""
    return Released({name: float(value) for name, value in values(metrics).items() if name != WITHHELD})


def hide_values(metrics: Mapping[str, float]) -> Released:
    """Return the metrics' names with nothing of a party's rows; see :func:`hide_value`."""
    return Released({name: hide_value(value) for name, value in metrics.items()})


def hide_value(value: float) -> float:
    """Return 0, or NaN for a metric that is undefined at the party."""
    return math.nan if math.isnan(value) else 0.0


def accept_received(metrics: Mapping[str, float]) -> Released:
    """Return metrics that have arrived in a message, and so have passed their sender's checker."""
    return Released(metrics)


def note_withheld(progress: Progress, covered_by_scores: Collection[str] = ()) -> Progress:
    """Return a report with a note for the run's owner if some of its metrics were withheld.

    ``covered_by_scores`` names the counts of sites that withheld only their own values of metrics which the pooled scores give.
    """
    if not any(name.endswith(WITHHELD) and name not in covered_by_scores for name in progress.metrics):
        return progress
    return add_notes(progress, [_NOTE])


def _has_enough_people(checker: OutputChecker, examples: Examples, count: float) -> bool:
    """Return whether a mean over all examples may leave the party."""
    if isinstance(examples, LocalData):
        return count >= checker.min_rows
    return checker.passes_locally([Subset("examples", _select_weighted)], examples)


def _select_weighted(examples: Examples) -> Array:
    """Return a mask of the examples that count in a metric: those without the weight 0."""
    weights = examples.weights
    return np.ones(len(examples), bool) if weights is None else weights > 0


def _has_small_class(examples: Examples, min_rows: int, is_survival: bool) -> bool:
    """Return whether some class, or either value of a 0/1 label, occurs in too few people. Lazy data cannot tell."""
    if isinstance(examples, LocalData) or not examples.labelled:
        return False

    examples = examples.subset(_select_weighted(examples))
    targets = examples.y > 0 if is_survival else examples.y  # a censored time is negative
    are_classes = targets.ndim == 1 and targets.dtype.kind in "biu"
    if not (are_classes or np.isin(targets, (0, 1, UNKNOWN_LABEL)).all()):
        return False

    persons = examples.persons
    for labels in targets.reshape(len(targets), math.prod(targets.shape[1:])).T:
        occurring = np.unique(labels if targets.ndim == 1 else labels[labels != UNKNOWN_LABEL])
        if any(count_people(persons, labels == label) < min_rows for label in occurring):
            return True
    return False


def _find_min_count(persons: Array | None, min_rows: int) -> int:
    """Return the number of rows that belong to at least ``min_rows`` people, whichever rows they are.

    >>> _find_min_count(np.array([1, 1, 1, 2, 2, 3, 4]), min_rows=3)
    6
    """
    if persons is None:
        return min_rows
    _, rows_per_person = np.unique(persons, return_counts=True)
    most_rows = np.sort(rows_per_person)[::-1][: min_rows - 1]
    return int(most_rows.sum()) + 1


def _check_sums(name: str, sums: Array, min_count: int) -> Array | None:
    """Return a metric's sufficient statistics as they may leave the party; None if the metric must be withheld."""
    roc_counts = split_counts(sums) if _get_stem(name) == _POOLED_ROC else None
    if roc_counts is not None:
        confusion, histograms = roc_counts
        return _coarsen_roc_counts(confusion, histograms, min_count)

    if _get_stem(name) == "calibration_error" and len(sums) == 3 * calibration.BINS:
        return calibration.merge_small_bins(sums, min_count)

    are_counts = np.array_equal(sums, np.rint(sums))
    return None if are_counts and find_small_cells(sums, min_count).any() else sums


def _coarsen_roc_counts(confusion: Array, histograms: Array, min_count: int) -> Array | None:
    """Return the counts of ``pooled_roc_auc`` without a small one; None if a whole histogram is too small."""
    if find_small_cells(histograms.sum(axis=-1), min_count).any():
        return None

    # The histograms give the matrix's margins, from which a single suppressed cell would follow.
    if find_small_cells(confusion, min_count).any():
        confusion = np.zeros_like(confusion)

    parts = [confusion.ravel()]
    for counts in histograms.reshape(-1, histograms.shape[-1]):
        parts.append(np.bincount(merge_small_cells(counts, min_count), counts, len(counts)))
    return np.concatenate(parts)


def _get_stem(name: str) -> str:
    """Return a metric's name without the prefix for the examples or the baseline that it was measured on."""
    if get_split(name) in ("test", "train", "validation"):
        return parse_metric_name(name).without_split

    _, stem = split_model(name)
    return stem
