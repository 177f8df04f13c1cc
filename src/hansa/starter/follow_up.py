"""The horizon of a starter plan for survival times, and what the user should know about the column of events."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hansa.core.horizon import FOLLOWED_SHARE, guess_horizon, parse_horizon
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.option_values import parse_list
from hansa.data.readers.encoding.outcomes import normalize_ending
from hansa.errors import DataError, join_names
from hansa.learners.evaluation.score_bands import MIN_PEOPLE
from hansa.starter.site_columns import SiteColumn


def choose_horizon(
    target: SiteColumn, columns: Mapping[str, SiteColumn], stated: Mapping[str, str], *, is_required: bool
) -> tuple[float | None, list[str]]:
    """Return the plan's horizon, and the lines that state the guesses. It is None without an event, or without any rows.

    Args:
        target: the times of follow-up.
        columns: the other columns, by their folded names.
        stated: the options of the user's source.
        is_required: whether the run could not guess a horizon itself.

    Raises:
        DataError: the stated horizon lies outside the follow-up, or one is required and cannot be guessed.
    """
    if "event" not in stated:
        if "horizon" in stated:
            raise DataError("a horizon needs the column that says who had the event, as in 'sites/*.csv?event=died'")
        return None, []

    times = np.concatenate([np.zeros(0), *target.values])
    lines = _check_endings(columns.get(fold(stated["event"])), stated)
    if "horizon" in stated:
        horizon = parse_horizon(stated["horizon"])
        if len(times):
            _require_support(horizon, times, target.name)
    elif len(times):
        horizon = guess_horizon(times)
        lines.append(
            f"Guess: the horizon is {horizon:g}, up to which at least {FOLLOWED_SHARE:.0%} of the people are followed."
            " For another, add --horizon TIME"
        )
    elif is_required:
        raise DataError("without rows, no horizon can be guessed; add --horizon TIME")
    else:
        return None, lines

    return int(horizon) if horizon.is_integer() else horizon, lines


def _require_support(horizon: float, times: Array, name: str) -> None:
    """Check that enough people's follow-up ends on each side of a horizon, which also catches one in another unit."""
    if (times >= horizon).sum() < MIN_PEOPLE:
        problem = "are followed up to"
    elif (times <= horizon).sum() < MIN_PEOPLE:
        problem = "can have had the event by"
    else:
        return

    raise DataError(
        f"fewer than {MIN_PEOPLE} people {problem} the horizon {horizon:g}, since '{name}' runs from {times.min():g} to"
        f" {times.max():g}; give --horizon in that unit, such as {guess_horizon(times):g}"
    )


def _check_endings(events: SiteColumn | None, stated: Mapping[str, str]) -> list[str]:
    """Return a line if several values count as censoring, because one of them may be a competing event.

    Raises:
        DataError: an option names no value that occurs. A private run could not tell, and would train without events.
    """
    if events is None or not events.counts or "event_value" not in stated:
        return []

    others = {normalize_ending(value) for value in events.counts}
    for option in stated.keys() & {"event_value", "competing_value"}:
        named = {normalize_ending(value) for value in parse_list(stated[option])}

        # A file of SPSS or Stata may show the labels of the codes that the option names.
        if all(map(str.isdecimal, named)) and not any(map(str.isdecimal, others)):
            return []
        if named.isdisjoint(others):
            raise DataError(f"'{events.name}' has no value of {option}; it has {join_names(sorted(events.counts))}")
        others -= named

    if len(others) < 2 or "competing_value" in stated:
        return []

    line = (
        f"Guess: the values {join_names(sorted(others))} of {events.name} all mean that the follow-up ended. If one rules"
        " the event out, as death does, the risks are too high; add &competing_value=VALUE to --data"
    )
    return [line]
