"""Targets that take a second column: survival times with an event indicator, and counts with an exposure."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers import column_types
from hansa.data.readers.column_source import Column
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

_INDICATORS: Final = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}
_EARLIEST_TIME: Final = 1e-30
"""Stands in for the time 0, which has no sign to mark censoring."""


def parse_outcome_column(table: RawTable, options: TableOptions) -> Column | None:
    """Return the ``event`` or ``exposure`` column, or None if the options name neither.

    Raises:
        DataError: the options contradict each other.
    """
    if options.event_value and not options.event:
        raise DataError("event_value= needs event=, the column that holds it")

    name = options.event or options.exposure
    if not name:
        return None
    if (options.event and options.exposure) or options.threshold is not None or options.task == "classification":
        raise DataError("event=, exposure=, threshold= and task=classification exclude each other; keep one")
    return column_types.read(
        name,
        table.columns[name],
        table.origins,
        options.spelling,
        categories=bool(options.event),
        categorical_option="",
    )


def combine_outcome(
    target: Column, outcome: Column, weights: Array | None, options: TableOptions
) -> tuple[Column, Array | None]:
    """Return the target and the sample weights that express an ``event`` or ``exposure`` column.

    A censored time is negated, as in XGBoost. A count becomes a rate that is weighted by its exposure, which gives the
    Poisson likelihood with the offset log(exposure).

    Raises:
        DataError: a time or count is negative, an exposure is not positive, or the event's coding is ambiguous.
    """
    if target.numbers is None or np.less(target.numbers, 0).any():
        raise DataError(f"with event= or exposure=, the target '{options.target}' must hold numbers of at least 0")

    if options.event:
        times = np.maximum(target.numbers, _EARLIEST_TIME)
        signed_times = np.where(_read_events(outcome, options), times, -times)
        return replace(target, numbers=signed_times), weights

    exposure = None if outcome.numbers is None else np.asarray(outcome.numbers)
    if exposure is None or not (np.isfinite(exposure) & (exposure > 0)).all():
        raise DataError(f"column '{options.exposure}' for exposure must hold positive numbers; remove the other rows")

    rates = replace(target, numbers=np.divide(target.numbers, exposure))
    if weights is None:
        return rates, exposure
    return rates, exposure * weights


def _read_events(column: Column, options: TableOptions) -> Array:
    """Return whether each row is an event, by ``event_value`` or else by the usual spellings of true and false."""
    cells = list(column.strings)
    labels = {text: _normalize(text) for text in set(cells)}
    events = {_normalize(text) for text in options.event_value}
    if not events and not set(labels.values()) <= _INDICATORS.keys():
        raise DataError(
            f"which value of column '{options.event}' is the event? Set event_value to one or more of"
            f" {', '.join(map(repr, sorted(labels)[:6]))}"
        )
    if events and len(labels) > 1 and events.isdisjoint(labels.values()):
        raise DataError(f"column '{options.event}' has several values, but none of event_value; check its spelling")

    if events:
        is_event = {text: label in events for text, label in labels.items()}
    else:
        is_event = {text: _INDICATORS[label] for text, label in labels.items()}
    return np.array([is_event[text] for text in cells], np.bool_)


def is_indicator(text: str) -> bool:
    """Return whether a value says by itself whether it is an event."""
    return _normalize(text) in _INDICATORS


def _normalize(text: str) -> str:
    return text.strip().casefold().removesuffix(".0")
