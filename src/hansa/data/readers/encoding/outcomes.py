"""Targets that take a second column: survival times with an event indicator, and counts with an exposure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.horizon import CENSORED, COMPETING, EVENT, Horizon
from hansa.core.tensor import Array
from hansa.data.readers import column_types
from hansa.data.readers.cells.typed import take_cells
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
    for option in ("event_value", "competing_value", "horizon"):
        if getattr(options, option) and not options.event:
            raise DataError(f"{option}= needs event=, the column that says how each person's follow-up ended")
    if options.competing_value and not (options.event_value and options.horizon):
        raise DataError("competing_value= needs event_value= and horizon=, which say whose risk is predicted by when")
    if set(map(normalize_ending, options.competing_value)) & set(map(normalize_ending, options.event_value)):
        raise DataError("a value cannot be in both event_value and competing_value; remove it from one")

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
    target: Column, outcome: Column, weights: Array | None, options: TableOptions, *, is_private: bool
) -> tuple[Column, Array | None]:
    """Return the target and the sample weights that express an ``event`` or ``exposure`` column.

    :mod:`hansa.core.horizon` says how one number holds a time and its ending. A count becomes a rate that is weighted by its exposure, which gives the
    Poisson likelihood with the offset log(exposure).

    Raises:
        DataError: a time or count is negative, an exposure is not positive, or the event's coding is ambiguous.
    """
    if target.numbers is None or np.less(target.numbers, 0).any():
        raise DataError(f"with event= or exposure=, the target '{options.target}' must hold numbers of at least 0")

    if options.event:
        times = np.maximum(target.numbers, _EARLIEST_TIME)
        is_competing = np.isin(outcome.strings, _list_spellings(outcome, options.competing_value))
        endings = np.select([_read_events(outcome, options, is_private), is_competing], [EVENT, COMPETING], CENSORED)
        if options.competing_value and not (is_private or is_competing.any()):
            _require_single_censoring(outcome, endings, options)
        return replace(target, numbers=Horizon(options.horizon or np.inf).write(times, endings)), weights

    exposure = None if outcome.numbers is None else np.asarray(outcome.numbers)
    if exposure is None or not (np.isfinite(exposure) & (exposure > 0)).all():
        raise DataError(f"column '{options.exposure}' for exposure must hold positive numbers; remove the other rows")

    rates = replace(target, numbers=np.divide(target.numbers, exposure))
    if weights is None:
        return rates, exposure
    return rates, exposure * weights


def find_invalid_follow_up(table: RawTable, options: TableOptions, has_invalid_time: Array) -> Array:
    """Return the mask of the rows whose event or negative time would be an error, which under DP would reveal them."""
    events = table.columns[options.event]
    markers = options.spelling.missing_markers(options.event, events)
    invalid_texts = {text for text in set(events) if text in markers or not (options.event_value or is_indicator(text))}

    valid_rows = np.flatnonzero(~has_invalid_time)
    cells = take_cells(table.columns[options.target], valid_rows)
    origins = table.origins.select(valid_rows)
    times = column_types.read(options.target, cells, origins, options.spelling, False, categorical_option="").numbers

    is_invalid = np.array([text in invalid_texts for text in events], bool)
    if times is not None:
        is_invalid[valid_rows] |= np.less(times, 0)
    return is_invalid


def _require_single_censoring(column: Column, endings: Array, options: TableOptions) -> None:
    """Check that a table without a competing event has no value that is probably meant to be one."""
    censored = {normalize_ending(text) for text in np.asarray(column.strings)[endings == CENSORED].tolist()}
    if len(censored) > 1:
        raise DataError(f"column '{options.event}' has several values, but none of competing_value; check its spelling")


def _list_spellings(column: Column, values: Collection[str]) -> list[str]:
    """Return the texts in a column that stand for any of some values."""
    wanted = set(map(normalize_ending, values))
    return [text for text in set(column.strings) if normalize_ending(text) in wanted]


def _read_events(column: Column, options: TableOptions, is_private: bool) -> Array:
    """Return whether each row is an event, by ``event_value`` or else by the usual spellings of true and false."""
    cells = list(column.strings)
    labels = {text: normalize_ending(text) for text in set(cells)}
    events = {normalize_ending(text) for text in options.event_value}
    if not events and not set(labels.values()) <= _INDICATORS.keys():
        raise DataError(
            f"which value of column '{options.event}' is the event? Set event_value to one or more of"
            f" {', '.join(map(repr, sorted(labels)[:6]))}"
        )

    # Under DP, one person's event must not decide whether the table is read.
    if events and len(labels) > 1 and events.isdisjoint(labels.values()) and not is_private:
        raise DataError(f"column '{options.event}' has several values, but none of event_value; check its spelling")

    if events:
        is_event = {text: label in events for text, label in labels.items()}
    else:
        is_event = {text: _INDICATORS[label] for text, label in labels.items()}
    return np.array([is_event[text] for text in cells], np.bool_)


def is_indicator(text: str) -> bool:
    """Return whether a value says by itself whether it is an event."""
    return normalize_ending(text) in _INDICATORS


def normalize_ending(text: str) -> str:
    """Return the form in which a value of the column of events is compared with the options."""
    return text.strip().casefold().removesuffix(".0")
