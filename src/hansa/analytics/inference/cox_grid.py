"""The time grid of a Cox model. On a grid, a time is represented by its index; an empty grid leaves the times exact."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hansa.analytics.inference.follow_up import FollowUp
from hansa.core.tensor import Array


def round_to_grid(grid: Sequence[float], rows: FollowUp, is_continued: Array) -> FollowUp:
    """Replace the times by indices into the grid, and censor the events after its end.

    A row is at risk from the grid's first time after its entry to the first at or after its exit. The exit of a row
    that ``is_continued`` is rounded down instead, because its person would otherwise be in one risk set twice.
    """
    time = np.searchsorted(grid, rows.time).astype(np.float64)
    time[is_continued] = np.searchsorted(grid, rows.time[is_continued], side="right") - 1
    entry = np.searchsorted(grid, rows.entry, side="right") - 1.0
    return rows._replace(time=time, entry=entry, died=rows.died & (time < len(grid)))


def to_times(grid: Sequence[float], times: Array) -> Array:
    """Convert event times from the form of :func:`round_to_grid` to the column's unit."""
    return np.array(grid)[times.astype(np.int64)] if grid else times


def flag_changes(grid: Sequence[float], rows: FollowUp) -> Array:
    """Return whether the grid rounds some of a party's exact times, and whether it ends before one of its events."""
    is_within = rows.time <= grid[-1]
    has_rounded_times = not np.isin(rows.time[is_within], grid).all()
    has_late_events = (rows.died & ~is_within).any()
    return np.array([has_rounded_times, has_late_events])


def describe_changes(flags: Array) -> list[str]:
    """Return the remarks on what the grid has changed, from the sum of :func:`flag_changes`."""
    parties_with_rounded_times, parties_with_late_events = flags
    remarks = []
    if parties_with_rounded_times > 0.5:
        remarks.append(
            "The grid has tied the times, which biases the hazard ratios; use a finer grid, or none for the exact times."
        )
    if parties_with_late_events > 0.5:
        remarks.append("Events after the end of the grid count as censored.")
    return remarks
