"""Query the metrics in a run's round records: their names, their values by round, and which of them measure quality."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from hansa.artifacts.records import RoundRecord
from hansa.artifacts.strict_json import finite
from hansa.core.metric_names import Figure, get_split, parse_metric_name
from hansa.core.patterns.progress import drop_hidden_spread
from hansa.core.round_notes import RoundNote
from hansa.learners.metric_direction import CREDITS_TOPIC, DIRECTION_TOPIC
from hansa.learners.metrics import Declarations, direction, get_sort_key

RESULT_COUNTS: Final = {"common": "rows in common", "predicted": "rows predicted", "columns": "columns"}
"""The metrics with which the protocols that train no model report their result, and their labels."""
_OTHER_COUNTS: Final = ("contributors", "parties", "queries", "neighbours", "expired", "at_work", "staleness_max")


def is_quality_metric(metric: str, *, declared: Declarations | None = None) -> bool:
    """Return whether a metric measures model quality and has a known direction (higher or lower is better).

    >>> is_quality_metric("test_accuracy")
    True
    >>> [is_quality_metric(name) for name in ("contributors", "party_count", "train_steps", "test_width")]
    [False, False, False, False]

    Args:
        metric: the name in the round metrics.
        declared: what the run's own metrics declare; see :attr:`hansa.artifacts.saved_run.SavedRun.declared_metrics`.
    """
    if get_split(metric) not in ("train", "test", "party"):
        return False
    if declared:
        return direction(metric, declared) is not None
    return _has_direction_by_name(metric)


@lru_cache(maxsize=4096)
def _has_direction_by_name(metric: str) -> bool:
    return direction(metric) is not None


def is_counter(metric: str) -> bool:
    """Return whether a metric counts a fleet's events in one round, so that its values add up over the rounds.

    >>> is_counter("reports_late"), is_counter("device_loss")
    (True, False)
    """
    return metric in ("check_ins", "tasks") or metric.startswith(("reports_", "declined_"))


def format_value(metric: str, value: float) -> str:
    """Format a metric's value with four decimals, or a count or a large value without any. A mean of counts keeps its decimals.

    >>> format_value("test_accuracy", 1.0), format_value("common", 4000.0), format_value("train_steps", 3.5)
    ('1.0000', '4,000', '3.5000')
    """
    is_count = metric in RESULT_COUNTS or metric in _OTHER_COUNTS or metric.endswith(("_steps", "_count"))
    if (is_count and float(value).is_integer()) or 1e4 <= abs(value) < 1e9:
        return f"{value:,.0f}"
    if abs(value) >= 1e9:
        return f"{value:.4g}"
    return f"{value:.4f}"


def format_figure(figure: Figure) -> str:
    """Format a metric's value. If it has a standard error, add that, and drop the decimals that it makes meaningless.

    >>> from hansa.core.metric_names import parse_metric_name
    >>> format_figure(Figure(parse_metric_name("device_accuracy"), 0.4912, standard_error=0.213))
    '0.49 ± 0.21'
    """
    error = figure.standard_error
    if not error:
        return format_value(str(figure.name), figure.value)

    decimals = 2 if error >= 0.01 else 4
    return f"{figure.value:.{decimals}f} ± {error:.{decimals}f}"


def describe_status(status: str, records: Sequence[RoundRecord]) -> str:
    """Return a run's status with its number of rounds, if it had any. A PSI or a prediction has none.

    >>> describe_status("completed", [])
    'completed'
    """
    rounds = max((record.round for record in records), default=0)
    if not rounds:
        return status
    return f"{status} after {rounds} {'round' if rounds == 1 else 'rounds'}"


def list_metric_names(records: Sequence[RoundRecord]) -> list[str]:
    """Return every metric of the records but those that the nodes hide, in the order of appearance."""
    return list(dict.fromkeys(metric for record in records for metric in drop_hidden_spread(record.metrics)))


def select_primary_metric(records: Sequence[RoundRecord], *, declared: Declarations | None = None) -> str:
    """Select the primary metric, preferring central test over per-party over training metrics, and scores over losses.

    ROC AUC is preferred to accuracy, which is misleading under class imbalance. Returns an empty string if the records have
    no quality metric. ``declared`` is as for :func:`is_quality_metric`.
    """
    available = list_metric_names(records)

    def is_candidate(name: str) -> bool:
        if not is_quality_metric(name, declared=declared) or parse_metric_name(name).is_spread:
            return False
        return any(finite(record.metrics.get(name)) is not None for record in records)

    for split in ("test", "party", "train"):
        candidates = [name for name in available if get_split(name) == split and is_candidate(name)]
        if candidates:
            return min(candidates, key=lambda name: get_sort_key(name, declared))

    return ""


def series(records: Sequence[RoundRecord], metric: str) -> list[tuple[RoundRecord, float | None]]:
    """Return the records that have a metric, each with its value; None where that is not finite."""
    return [(record, finite(record.metrics[metric])) for record in records if metric in record.metrics]


def list_direction_notes(records: Sequence[RoundRecord]) -> list[RoundNote]:
    """Return the distinct notes in which a run has stated a metric's direction that it did not know."""
    notes = [note for record in records for note in record.notes]
    return list(dict.fromkeys(note for note in notes if note.topic in (DIRECTION_TOPIC, CREDITS_TOPIC)))
