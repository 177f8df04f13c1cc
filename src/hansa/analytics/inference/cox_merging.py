"""The risk sets of a Cox model after the output checker has merged times of its grid. All times are indices into the grid.

Rounding the times up to the merged ones would bias the model, because a row that leaves early would count for a whole
interval. So each row counts by the fraction of the interval in which it is at risk, which gives the estimates of a
piecewise exponential model. The state then has the entry ``starts``.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from hansa.analytics.inference import risk_sets
from hansa.analytics.inference.cox_pooled import EventCounts, get_axis
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.follow_up_checks import CoveredRows
from hansa.analytics.query import State
from hansa.analytics.table import Table
from hansa.core.disclosure import Steps, Support
from hansa.core.tensor import Array


def declare_steps(n_strata: int, n_times: int, read: Callable[[Table], CoveredRows]) -> Support[Table]:
    """Return the support of the events at each time of a grid. Its finding marks the times that :func:`merge_times` skips."""

    def find_steps(table: Table) -> Array:
        covered = read(table)
        rows = covered.follow_up
        steps = rows.stratum * n_times + rows.time.astype(np.int64)
        return covered.spread(np.where(rows.died, steps, -1), -1)

    return Steps("steps", (n_strata, n_times), find_steps, keeps_empty=True, is_fixed=True, guards_inference=True)


def merge_times(events: Array, is_skipped: Array) -> EventCounts:
    """Return the events of a stratum on a grid, after merging each skipped time into the next.

    Skipped times at the end are merged with the last remaining one, which moves to the last event.
    """
    has_events = events > 0
    times = np.flatnonzero(has_events & ~is_skipped)
    times = np.append(times[:-1], np.flatnonzero(has_events)[-1:])
    return EventCounts(times.astype(np.float64), np.diff(events.cumsum()[times], prepend=0))


def add_starts(state: State, events: Array) -> State:
    """Return the state with the start of each risk set's interval, given the events by stratum and time of the grid."""
    strata, times = get_axis(state)
    ends = times.astype(np.int64)
    is_first = np.diff(strata, prepend=-1) > 0
    previous_ends = np.where(is_first, -1, np.roll(ends, 1))

    # A time that has absorbed no other keeps its exact risk set. In the others, the fractions replace Efron's correction.
    earlier_events = events.cumsum(axis=1) - events
    is_merged = earlier_events[strata, ends] > earlier_events[strata, previous_ends + 1]
    return {**state, "starts": np.where(is_merged, previous_ends, ends - 1), "tied": state["tied"] * ~is_merged}


def apply_merging(rows: FollowUp, state: State) -> tuple[FollowUp, Array]:
    """Return rows whose times are the merged ones, and the index of the original row of each."""
    axis = get_axis(state)
    rounded = rows._replace(time=_round_up(rows, axis))
    if "starts" not in state:
        return rounded, np.arange(len(rows.time))

    spans = risk_sets.find_spans(axis, rounded)
    origins = np.flatnonzero(spans.is_at_risk)
    rows = rows.take(origins)
    first_sets = np.maximum(spans.before[origins] + 1, np.searchsorted(axis.strata, rows.stratum))
    last_sets = spans.last[origins]
    widths = axis.times - state["starts"]

    def subtract_absence(sets: Array, absence: Array) -> FollowUp:
        """Return rows of negative weight, which take the steps in which a row is not at risk out of one of its sets."""
        ends = axis.times[sets]
        fractions = (absence / widths[sets]).clip(0, 1)
        return rows._replace(
            entry=ends - 1, time=ends, died=np.zeros_like(rows.died), weights=-fractions * rows.weights
        )

    # In a merged interval, an event counts in the middle of its step of the grid.
    exits = rows.time - 0.5 * (rows.died & (widths[last_sets] > 1))
    before_entry = subtract_absence(first_sets, rows.entry - state["starts"][first_sets])
    after_exit = subtract_absence(last_sets, axis.times[last_sets] - exits)

    columns = zip(rounded.take(origins), before_entry, after_exit, strict=True)
    return FollowUp(*(np.concatenate(parts) for parts in columns)), np.tile(origins, 3)


def _round_up(rows: FollowUp, axis: risk_sets.Axis) -> Array:
    """Round the times up to the stratum's merged times. One after the last stays as it is."""
    time = rows.time.copy()
    for stratum in np.unique(axis.strata):
        merged = axis.times[axis.strata == stratum]
        is_rounded = (rows.stratum == stratum) & (time <= merged[-1])
        time[is_rounded] = merged[np.searchsorted(merged, time[is_rounded])]
    return time
