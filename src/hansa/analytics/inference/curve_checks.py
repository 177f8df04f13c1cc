"""What the output checker judges of the steps of survival curves on a grid, and how the server reads its findings."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple, final

import numpy as np

from hansa.analytics.inference.binned_rows import CENSORED, COMPETED, DIED, CurveRows
from hansa.analytics.inference.curve_thinning import TRANSITIONS, CurvePoints, FigurePoints
from hansa.analytics.query import CHECKS_INFERENCE, SUPPRESSED, Sums, get_suppressed
from hansa.analytics.table import Table
from hansa.core.disclosure import Cells, Steps, Support
from hansa.core.tensor import Array

_OUTCOMES: Final = {"event": DIED, "competing event": COMPETED, "censoring": CENSORED}
_CAUSES: Final = ("event", "competing event")


class Thinning(NamedTuple):
    """The findings, as masks of shape (groups, reported times).

    Args:
        is_thinned: where the exact curve is omitted, so that its steps have enough events.
        has_small_step: where the counts of events and censored rows are omitted, so that their steps are large enough.
        may_be_rounded: where a rounded cumulative incidence may stand for the omitted one.
    """

    is_thinned: Array
    has_small_step: Array
    may_be_rounded: Array


def read_thinning(total: Sums, shape: tuple[int, int]) -> Thinning:
    """Return the findings on the points of the curves."""
    if CHECKS_INFERENCE in total and SUPPRESSED + "points" in total:
        return Thinning(*total[SUPPRESSED + "points"])

    has_small_step = np.any([get_suppressed(total, f"{name} steps", shape) for name in TRANSITIONS], axis=0)
    return Thinning(get_suppressed(total, "steps", shape), has_small_step, np.zeros(shape, bool))


def read_figure_thinning(total: Sums, shape: tuple[int, int]) -> Array | None:
    """Return the mask of the points that a figure omits; None if they need a check that the run could not make."""
    if CHECKS_INFERENCE not in total:
        return np.zeros(shape, bool)
    return total.get(SUPPRESSED + "figure points")


def find_few_early_events(total: Sums, n_groups: int) -> Array:
    """Return the mask of the groups in which the area under the curve would reveal the times of a few events."""
    by_cause = [get_suppressed(total, f"{cause}s before the horizon", (n_groups,)) for cause in _CAUSES]
    return np.asarray(np.any(by_cause, axis=0))


@final
@dataclass(frozen=True, kw_only=True)
class CurveSteps:
    """The rows between the reported times of a query's curves.

    Args:
        read: returns the rows that the query covers.
        times: the reported times.
        n_groups: the number of curves.
        has_entry, has_competing: whether the query has entry times, and competing events.
    """

    read: Callable[[Table], CurveRows]
    times: Sequence[float]
    n_groups: int
    has_entry: bool
    has_competing: bool

    @property
    def _transitions(self) -> list[str]:
        occurs = {"entry": self.has_entry, "competing event": self.has_competing}
        return [name for name in TRANSITIONS if occurs.get(name, True)]

    def _declare_points(self) -> CurvePoints:
        return CurvePoints(
            "points",
            self.times,
            self.n_groups,
            self._tally_points,
            self.has_competing,
            is_fixed=True,
            guards_inference=True,
        )

    def declare_figure(self, all_times: Sequence[float]) -> Support[Table]:
        """Return the support of the curves at ``all_times``, which include the reported ones."""
        return FigurePoints(
            "figure points",
            reported=self._declare_points(),
            fine=replace(self, times=all_times)._declare_points(),
            is_fixed=True,
            guards_inference=True,
        )

    def declare(self, horizon: float | None) -> list[Support[Table]]:
        """Return the supports of the curves, of the counts below them, and of the areas up to a ``horizon``."""
        supports: list[Support[Table]] = [self._declare_points()]

        # These thin each series on its own, from its start. They decide where the support above does not apply.
        shape = (self.n_groups, len(self.times))
        find_event_steps = partial(self._find_steps, self.times, "event")
        supports.append(Steps("steps", shape, find_event_steps, is_fixed=True, guards_inference=True))
        for name in self._transitions:
            find_steps = partial(self._find_steps, self.times, name)
            supports.append(Steps(f"{name} steps", shape, find_steps, keeps_empty=True, is_fixed=True))

        if horizon is None:
            return supports

        find_early = partial(self._find_steps, (math.nextafter(horizon, 0),))
        find_events = partial(find_early, "event")
        supports.append(Cells("events before the horizon", shape[:1], find_events, compares_groups=True, is_fixed=True))
        if self.has_competing:
            # The restricted mean survival from all causes would give the time that is lost to these.
            find_competing = partial(find_early, "competing event")
            name = "competing events before the horizon"
            supports.append(
                Cells(name, shape[:1], find_competing, compares_groups=True, is_fixed=True, guards_inference=True)
            )
        return supports

    def _tally_points(self, table: Table) -> Array:
        """Return a party's tally of :class:`CurvePoints`."""
        rows = self.read(table)
        tally = np.zeros((1 + len(TRANSITIONS), self.n_groups, len(self.times)))
        binned = rows.bin(np.array(self.times), table.persons, has_entry=self.has_entry)
        tally[0] = binned.count_clusters_at_risk(self.n_groups, len(self.times))

        for name in self._transitions:
            steps = self._find_steps(self.times, name, table)
            tally[1 + TRANSITIONS.index(name)] = self._count_people(steps, table.persons)
        return tally

    def _count_people(self, steps: Array, persons: Array | None) -> Array:
        """Return the people in each step. One who is in several is divided among them, since thinning adds steps up."""
        n_times = len(self.times)
        n_steps = self.n_groups * n_times
        persons = np.arange(len(steps)) if persons is None else persons

        pairs = np.unique((persons * n_steps + steps)[steps >= 0])
        _, person_in_group, step_counts = np.unique(pairs // n_times, return_inverse=True, return_counts=True)
        return np.bincount(pairs % n_steps, 1 / step_counts[person_in_group], n_steps).reshape(-1, n_times)

    def _find_steps(self, times: Sequence[float], transition: str, table: Table) -> Array:
        """Return each row's index into the groups by ``times``: the first time by which it has had the transition, or -1."""
        rows = self.read(table)
        intervals = np.searchsorted(times, rows.follow_up.entry if transition == "entry" else rows.follow_up.time)

        is_counted = intervals < len(times)
        if transition != "entry":
            is_counted &= rows.outcome == _OUTCOMES[transition]

        steps = np.full(len(table), -1)
        steps[rows.mask] = np.where(is_counted, rows.group * len(times) + intervals, -1)
        return steps
