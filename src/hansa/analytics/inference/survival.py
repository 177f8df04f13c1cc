"""Kaplan-Meier survival curves by group, with the log-rank test.

The modules ``kaplan_meier`` and ``log_rank`` have the estimators, and describe the *bins* in which the rows are counted.
Their axis is the grid or else the event times, together with the other times that the plan names.

Once the groups are settled, the query goes through these phases:

    summary   one round pools the number of rows and their weight, and sets ``unit``, by which weights are then divided
    times     without a grid, the parties find the times that have an event (see the module ``event_times``)
    counts    one round pools, per group and bin, the weight of the events (``died``), of the censored rows (``left``)
              and of the rows that have ``entered``, and per time the number of rows ``at risk``, which decides where a
              curve is suppressed

If the strata include the site, each party computes the stratified test's scores at its own exact times, and adds them to
the last round. Other strata divide the counts further.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import ClassVar, Final, Literal, TypeAlias, final

import numpy as np

from hansa.analytics import wide_sums
from hansa.analytics.factors.labels import Label, format_level, format_number, normalize_labels
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.inference import event_times, events, kaplan_meier, log_rank
from hansa.analytics.inference.curve_thinning import CurvePoints, list_table_times
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.follow_up import FollowUp, FollowUpColumns, normalize_strata
from hansa.analytics.inference.follow_up_checks import CoveredRows, declare_events, declare_follow_up
from hansa.analytics.inference.kaplan_meier import AT_TIMES, LifeTable
from hansa.analytics.inference.survival_answer import CurveReport, arrange_columns, mark_rounded
from hansa.analytics.options import Weightable
from hansa.analytics.query import (
    CHECKS_INFERENCE,
    SUPPRESSED,
    Answer,
    Reveals,
    State,
    Sums,
    get_min_rows,
    get_suppressed,
    require_finite,
)
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.sequences import Times
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Steps, Support
from hansa.core.disclosure.tallies import tally_cells
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees each group's pooled number of events, of censored rows and of entering rows at and between the"
    " times, even one, and with strata that span the sites it sees them per stratum. Strata that include the site add only"
    " the pooled scores of the test and their covariance."
    " Without a grid, the server, all parties and the answer's readers learn the exact time of each event, though not"
    " whose it is. A grid as fine as the recorded times, such as a daily one, reveals the time of each event.",
    extends="hansa.analytics.factors.query",
    only_if={
        "Strata that": lambda run: run.component.strata,
        "Without a grid": lambda run: not run.component.grid,
        "A grid as fine": lambda run: run.component.grid,
    },
)

_MAX_STRATIFIED_COUNTS: Final = 2**22
"""The maximum number of bins over all groups and strata."""

_Transition: TypeAlias = Literal["event", "censoring", "entry"]
_COUNT_STEPS: Final[Mapping[str, _Transition]] = {
    "event steps": "event",
    "censoring steps": "censoring",
    "entry steps": "entry",
}
"""The supports of the cumulative counts below a curve, each with what it counts."""


@final
@dataclass(frozen=True)
class Survival(Weightable, FactorQuery):
    """Each group's Kaplan-Meier survival curve and median, with 95% confidence intervals and the log-rank test.

    Each row of the answer has the number ``at_risk`` at its time, and the ``events`` and ``censored`` rows up to and
    including that time. The table ``summary`` has each group's median with its interval, and its restricted mean.

    A curve ends at its group's last follow-up, and is suppressed where too few rows are at risk. A step reveals the
    number of events between two times, so nodes show a curve only at times that are ``min_rows`` events apart. They
    keep its start, its end and the times of the risk table first.

    Args:
        time: the column with the time to the event or to censoring.
        grid: the strictly increasing times at which to count the rows. Empty for the exact event times, which need
            ``min_rows = 1`` in a node's policy. A grid as fine as the recorded times gives the exact curve too.
            A plan file may write evenly spaced times as ``"0 to 730 by 1"``, here and in ``report_at``.
        event: the column that tells an event from censoring.
        by: the grouping column; None for a single group.
        groups: the values of ``by`` to include. By default, all with at least ``min_rows`` rows.
        event_value: the value or values of ``event`` that are the event; all others are censored. Not needed for 0/1,
            booleans, or an unambiguous pair such as alive/dead.
        interval: the scale of the confidence intervals: ``"linear"``, or ``"log-log"`` as in lifelines.
        report_at: the strictly increasing times at which to report the curve. By default, those of the grid or of the events.
        horizon: the time up to which the restricted mean survival is taken; None for no restricted mean.
        entry: the column with the time after which a row is at risk (left truncation); None if all are from the start.
        strata: the column or columns within which a further, stratified log-rank test compares the groups. With ``"site"``
            among them, that test uses the exact times, none of which leaves a site.
        robust: whether the weights are sampling weights, such as inverse propensities, for which the intervals and the
            tests then use robust variances. Otherwise they count as frequencies, and fractional weights give no test.
    """

    time: str
    grid: Times = ()
    event: str = TARGET
    by: str | None = None
    groups: tuple[Label, ...] = ()
    _: KW_ONLY
    event_value: EventValue = None
    interval: Literal["linear", "log-log"] = "linear"
    report_at: Times = ()
    horizon: float | None = None
    entry: str | None = None
    strata: tuple[str, ...] | str = ()
    robust: bool = False

    reveals: ClassVar[Reveals] = "counts"
    cells: ClassVar[frozenset[str]] = frozenset({"rows", "at risk", "level rows"})
    searches: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "grid", "report_at")
        event_times.require_increasing("Survival", self.grid)
        event_times.require_increasing("Survival", self.report_at, setting="report_at")
        validation.choice("Survival.interval", self.interval, ("linear", "log-log"))
        if self.horizon is not None:
            require_finite(self, "horizon")
            validation.positive("Survival.horizon", self.horizon)

        object.__setattr__(self, "groups", normalize_labels("Survival: groups", self.groups))
        object.__setattr__(self, "event_value", events.normalize_event("Survival", self.event_value))
        object.__setattr__(self, "strata", normalize_strata("Survival", self.strata))

        if self.by is None and self.groups:
            raise ConfigError("Survival: by and groups belong together; set by to the grouping column")
        if self.strata and (self.by is None or self.by in self.strata):
            raise ConfigError("Survival: strata are for comparing groups; set by to a column that is not among them")
        if self.robust and self.entry is not None:
            raise ConfigError(
                "Survival: robust variances with entry times would need each row's pair of times; remove entry or"
                " robust, or compare the groups with Cox, which supports both"
            )

    @property
    def rounds(self) -> int:
        preparation_rounds = 0 if self.by is None else PREPARATION_ROUNDS
        search_rounds = 0 if self.grid else event_times.MAX_ATTEMPTS
        summary_and_count_rounds = 2
        return preparation_rounds + search_rounds + summary_and_count_rounds

    @property
    def exposes_rows(self) -> bool:
        return not self.grid

    @property
    def _follow_up(self) -> FollowUpColumns:
        horizons = () if self.horizon is None else (self.horizon,)
        return FollowUpColumns(
            time=self.time,
            event=self.event,
            event_value=self.event_value,
            entry=self.entry,
            strata=self.strata,
            landmarks=sorted({*self.grid, *self.report_at, *horizons}),
        )

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        if self.by is None:
            return {}
        return {self.by: self.groups, **dict.fromkeys(self._follow_up.pooled_strata, ())}

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.event, self.event_value)]

    def _name_numbers(self) -> Sequence[str]:
        return self._follow_up.list_names()

    def _describe_incomplete_rows(self) -> str:
        return self._follow_up.describe_exclusion(super()._describe_incomplete_rows())

    def _read_numbers(self, table: Table) -> Array:
        return self._follow_up.read_numbers(table)

    def _read_rows(self, table: Table, design: Design) -> tuple[Array, FollowUp, Array]:
        """Return the mask of the rows that the query covers, their follow-up, and the index of each one's group."""
        mask, codes, weights = self._select_rows(table, design)
        rows = self._follow_up.build(self._read_numbers(table)[mask], codes, weights, design)
        groups = np.zeros(len(weights), np.int64) if self.by is None else codes[self.by]
        return mask, rows, groups

    def _name_groups(self, design: Design) -> list[str]:
        """Return the prefix of each group's columns in the answer."""
        if self.by is None:
            return [""]
        return [f"{self.by} {format_level(level)} " for level in design.levels[self.by]]

    def _get_phase(self, state: State) -> Literal["summary", "times", "counts"]:
        """Return what the next round pools: the rows' number and weight, the event times, or the counts per bin."""
        if "unit" not in state:
            return "summary"
        if not self.grid and "times" not in state:
            return "times"
        return "counts"

    def _get_axis(self, state: State) -> Array:
        """Return the times at which the rows are counted."""
        return np.union1d(self._follow_up.landmarks, state.get("times", ()))

    def _get_table_shape(self, design: Design, state: State) -> tuple[int, int, int]:
        """Return the numbers of pooled strata, groups and bins."""
        n_bins = 2 * len(self._get_axis(state)) + 1
        return self._follow_up.count_pooled_strata(design), len(self._name_groups(design)), n_bins

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        phase = self._get_phase(state)
        shapes: dict[str, tuple[int, ...]]
        if phase == "summary":
            shapes = {"rows": (), "weight": wide_sums.MOMENTS_SHAPE, "weighted": (), "event": events.SPELLING_SHAPE}
            return shapes if self.grid else {**shapes, "distinct": ()}
        if phase == "times":
            return {"times": event_times.get_shape(state)}

        table_shape = self._get_table_shape(design, state)
        _, n_groups, n_bins = table_shape
        shapes = {"died": table_shape, "left": table_shape, "at risk": (n_groups, n_bins // 2)}
        if self.entry is not None:
            shapes["entered"] = table_shape
        if self.robust:
            shapes["squares"] = (2, *table_shape)
        if self._follow_up.is_by_site:
            shapes |= {"excess": (n_groups,), "covariance": (n_groups, n_groups), "stored site": ()}
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        groups = self._name_groups(design)

        def read_covered(table: Table) -> CoveredRows:
            mask, rows, codes = self._read_rows(table, design)
            return CoveredRows(mask, rows, (codes[:, None] == np.arange(1, len(groups))).astype(np.float64))

        labels = [group.strip() for group in groups[1:]]
        supports: list[Support[Table]] = [
            replace(self._declare_rows(design), guards_inference=True),
            declare_events(read_covered),
            *declare_follow_up(self._follow_up, design, labels, read_covered),
        ]
        if not self.grid:
            return supports

        reported = self.report_at or self.grid
        shape = (len(groups), len(reported))
        count_steps = partial(self._count_steps, design, reported)
        points = CurvePoints(
            "points", reported, len(groups), count_steps, is_fixed=True, guards_inference=True, is_pooled_since_0_5=True
        )
        supports.append(points)

        # These thin each series on its own, from its start. They decide where the support above does not apply.
        find_event_steps = partial(self._find_steps, design, reported, "event")
        supports.append(Steps("steps", shape, find_event_steps, is_fixed=True, guards_inference=True))
        for name, transition in _COUNT_STEPS.items():
            if transition != "entry" or self.entry is not None:
                find_steps = partial(self._find_steps, design, reported, transition)
                supports.append(Steps(name, shape, find_steps, keeps_empty=True, is_fixed=True))

        if self.horizon is not None:
            find_early_events = partial(self._find_steps, design, (math.nextafter(self.horizon, 0),), "event")
            supports.append(Cells("events before the horizon", (len(groups),), find_early_events, is_fixed=True))
        return supports

    def _count_steps(self, design: Design, times: Sequence[float], table: Table) -> Array:
        """Return a party's tally of :class:`CurvePoints`."""
        _, rows, groups = self._read_rows(table, design)
        counts = np.zeros((1 + len(_COUNT_STEPS), len(self._name_groups(design)), len(times)))
        for group, at_risk in enumerate(counts[0]):
            in_group = groups == group
            entered = in_group.sum() if self.entry is None else np.searchsorted(np.sort(rows.entry[in_group]), times)
            at_risk[:] = entered - np.searchsorted(np.sort(rows.time[in_group]), times)

        for steps, transition in zip(counts[1:], _COUNT_STEPS.values(), strict=True):
            if transition != "entry" or self.entry is not None:
                members = self._find_steps(design, times, transition, table)
                people, _, _ = tally_cells(members, steps.size, table.persons, None)
                steps[:] = people.reshape(steps.shape)
        return counts

    def _find_steps(self, design: Design, times: Sequence[float], transition: _Transition, table: Table) -> Array:
        """Return each row's index into the groups by ``times``: the first time by which it has had the transition, or -1."""
        mask, rows, groups = self._read_rows(table, design)
        intervals = np.searchsorted(times, rows.entry if transition == "entry" else rows.time)

        is_counted = intervals < len(times)
        if transition != "entry":
            is_counted &= rows.died == (transition == "event")

        steps = np.full(len(table), -1)
        steps[mask] = np.where(is_counted, groups * len(times) + intervals, -1)
        return steps

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return this party's sums for the current phase."""
        _, rows, groups = self._read_rows(table, design)
        phase = self._get_phase(state)
        if phase == "summary":
            return self._summarize_rows(table, rows)
        if phase == "times":
            return {"times": event_times.encode_times(rows.time[rows.died], state)}

        sums = self._count_by_bin(design, state, rows, groups)
        if self._follow_up.is_by_site:
            sums |= self._score_local_strata(design, state, rows, groups)
            sums["stored site"] = self._follow_up.flag_stored_site(table)
        return sums

    def _summarize_rows(self, table: Table, rows: FollowUp) -> Sums:
        """Return the sums of the summary phase."""
        n_rows = len(rows.time)
        summary = {
            "rows": np.asarray(n_rows),
            "weight": wide_sums.encode_moments(np.zeros(n_rows), rows.weights),  # only the total weight is needed
            "weighted": np.asarray(table.weights is not None),
            "event": events.spell_event(table, self.event, self.event_value),
        }
        if not self.grid:
            summary["distinct"] = np.asarray(len(np.unique(rows.time[rows.died])))
        return summary

    def _count_by_bin(self, design: Design, state: State, rows: FollowUp, groups: Array) -> dict[str, Array]:
        """Return this party's life table."""
        axis = self._get_axis(state)
        shape = self._get_table_shape(design, state)
        strata = rows.stratum if self._follow_up.pooled_strata else np.zeros_like(groups)
        exits = np.ravel_multi_index((strata, groups, kaplan_meier.find_bins(axis, rows.time)), shape)

        def sum_by_bin(bins: Array, values: Array | None) -> Array:
            """Sum one value per row, or count the rows."""
            return np.bincount(bins, values, math.prod(shape)).reshape(shape)

        weights = rows.weights / state["unit"]
        by_outcome = [weights * rows.died, weights * ~rows.died]
        changes = sum_by_bin(exits, None)
        optional_sums = {}
        if self.entry is not None:
            entries = np.ravel_multi_index((strata, groups, kaplan_meier.find_bins(axis, rows.entry)), shape)
            changes = changes - sum_by_bin(entries, None)
            optional_sums["entered"] = sum_by_bin(entries, weights)
        if self.robust:
            optional_sums["squares"] = np.array([sum_by_bin(exits, values**2) for values in by_outcome])

        died, censored = (sum_by_bin(exits, values) for values in by_outcome)
        at_risk = kaplan_meier.sum_from_each_bin(changes.sum(axis=0))[AT_TIMES]
        return {"died": died, "left": censored, "at risk": at_risk, **optional_sums}

    def _score_local_strata(self, design: Design, state: State, rows: FollowUp, groups: Array) -> dict[str, Array]:
        """Return this party's scores for the stratified test, divided like the weights."""
        indicators = np.eye(len(self._name_groups(design)))[groups]
        scores = log_rank.score_local_strata(rows, indicators, robust=self.robust)
        return {
            "excess": scores.excess / state["unit"],
            "covariance": scores.covariance / self._get_variance_unit(state),
        }

    def _get_variance_unit(self, state: State) -> float:
        """Return the scale of the test's covariance, which is linear in frequencies and quadratic in sampling weights."""
        unit = float(state["unit"])
        return unit**2 if self.robust else unit

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer, from the pooled sums of the current phase."""
        phase = self._get_phase(state)
        if phase == "counts":
            return self._report(design, state, total)

        if phase == "summary":
            state = self._start(design, total)
        else:
            # The result has either the times, or the state of another attempt. The counts come later, by group.
            decoded = event_times.decode_times(total["times"], state)
            state = {**state, **{name: value for name, value in decoded.items() if name != "counts"}}

        if self._follow_up.pooled_strata and math.prod(self._get_table_shape(design, state)) > _MAX_STRATIFIED_COUNTS:
            raise RunError(
                f"Survival: the strata, groups and times need more than {_MAX_STRATIFIED_COUNTS:,} counts",
                remedy="use fewer strata, or a grid with fewer times",
            )
        return state

    def _start(self, design: Design, total: Sums) -> State:
        """Check the pooled summary, and return the state of the search for event times or of the counts."""
        min_groups = min(2, len(self.groups))  # of the groups that the plan lists, two must remain to be compared
        if not total["rows"] > 0.5 or len(self._name_groups(design)) < min_groups:
            raise RunError(f"Survival: a group has too few rows. {' '.join(design.remarks)}".rstrip(" ."))

        design = design.add_remarks(*events.describe_event(self.event, self.event_value, total["event"]))
        is_weighted = total["weighted"] > 0.5
        if self.robust:
            weights = ", with the weights as sampling weights" if is_weighted else ""
            design = design.add_remarks(f"The intervals and tests use robust variances{weights}.")
        elif is_weighted:
            design = design.add_remarks(
                "Weights count as frequencies, also in the intervals and tests; for sampling weights, set robust."
            )

        weight = wide_sums.decode_moments(total["weight"][None]).weight[0]
        unit = wide_sums.choose_weight_unit(weight, total["rows"].item())
        state = design.to_state({"unit": np.array(unit)})
        if self.grid:
            return state
        if not total["distinct"] > 0.5:
            raise RunError(f"Survival: no row has the event in '{self.event}'", remedy="check event_value")

        return {**state, **event_times.start_search(total["distinct"].item())}

    def _report(self, design: Design, state: State, total: Sums) -> Answer:
        """Build the answer from the pooled life table."""
        groups = self._name_groups(design)
        axis = self._get_axis(state)
        by_stratum = _read_life_table(total, float(state["unit"]))

        # Without entry times the rows at risk only fall, and the time at which none is left would show the last one's.
        is_suppressed = np.isnan(total["at risk"])
        if self.entry is None:
            is_suppressed = is_suppressed.cumsum(axis=1) > 0
        report = CurveReport(
            table=by_stratum.merge_strata(), axis=axis, interval=self.interval, is_suppressed=is_suppressed
        )

        listed = self._list_reported_times(state, total)
        is_thinned, has_small_step = _read_thinning(total, (len(groups), len(listed)))
        series, remarks_on_gaps = report.list_series(listed, is_thinned, has_small_step)

        texts = {}
        if is_thinned.any():
            table_times = list_table_times(self.report_at or self.grid)
            step = get_min_rows(total) * max(1.0, float(state["unit"]))
            is_rounded = report.fill_risk_table(series["at_risk"], listed, table_times, step)
            if is_rounded.any():
                texts = mark_rounded(groups, series["at_risk"], is_rounded)
                remarks_on_gaps.append(
                    f"Where the curve is omitted, a number at risk is rounded to a multiple of {step:g} (~)."
                )

        # The tests and the medians rest on the whole curves, also where these are thinned.
        notes, remarks_on_tests = self._run_tests(state, total, by_stratum) if len(groups) > 1 else ({}, [])
        has_few_events = get_suppressed(total, "events before the horizon", (len(groups),))
        summary = report.summarize([group.strip() or "all" for group in groups], self.horizon, has_few_events)
        for group, median in zip(groups, summary.columns["median"], strict=True):
            notes[f"{group}median"] = median

        remarks = [
            *design.remarks,
            *report.describe_grid(has_test=len(groups) > 1, has_horizon=self.horizon is not None),
            *remarks_on_gaps,
            *remarks_on_tests,
        ]
        if self.event_value is not None and not by_stratum.died.any():
            remarks.append("No row has the event; check event_value.")

        format_time = format_level if self.report_at or self.grid else format_number
        labels = [format_time(time) for time in axis[listed].tolist()]
        columns = arrange_columns(groups, series)
        return Answer.of(
            labels, columns, notes, remarks=remarks, texts=texts, kind="survival", tables={"summary": summary}
        )

    def _list_reported_times(self, state: State, total: Sums) -> Array:
        """Return the indices in the axis of the times that get a row."""
        axis = self._get_axis(state)
        if self.report_at or self.grid:
            return np.searchsorted(axis, self.report_at or self.grid)

        # An exact event time is listed only if some group's count at risk is shown there.
        is_shown = (total["at risk"] > 0.5).any(axis=0)
        return np.flatnonzero(is_shown & np.isin(axis, state["times"]))

    def _run_tests(self, state: State, total: Sums, by_stratum: LifeTable) -> tuple[dict[str, float], list[str]]:
        """Return the notes and the remarks of the log-rank test, and of the stratified one."""
        scores = {"": log_rank.score_life_table(by_stratum.merge_strata())}
        if self._follow_up.is_by_site:
            excess = total["excess"] * state["unit"]
            scores["stratified "] = log_rank.Scores(excess, total["covariance"] * self._get_variance_unit(state))
        elif self.strata:
            scores["stratified "] = log_rank.score_strata(by_stratum)

        notes: dict[str, float] = {}
        unit = float(state["unit"]) if self.robust else 1.0  # a robust test does not depend on the weights' scale
        for prefix, (excess, covariance) in scores.items():
            test = log_rank.run_test(log_rank.Scores(excess / unit, covariance / unit**2))
            notes |= {prefix + name: value for name, value in test.items()}

        remarks = self._follow_up.describe_strata("The second log-rank test", float(total.get("stored site", 0)))
        has_frequencies = _are_integers(by_stratum.died) and _are_integers(by_stratum.censored)
        if not self.robust and not has_frequencies:
            notes = dict.fromkeys(notes, np.nan)
            remarks.append("There is no log-rank test, because fractional weights are no frequencies; set robust.")
        elif np.isnan(list(notes.values())).any():
            remarks.append("A log-rank test is undefined, because no two groups are at risk at the time of an event.")
        return notes, remarks


def _read_thinning(total: Sums, shape: tuple[int, int]) -> Array:
    """Return the masks of the points at which the curves are omitted, and of those at which their counts are."""
    if CHECKS_INFERENCE in total and SUPPRESSED + "points" in total:
        return total[SUPPRESSED + "points"]

    has_small_step = np.any([get_suppressed(total, name, shape) for name in _COUNT_STEPS], axis=0)
    return np.array([get_suppressed(total, "steps", shape), has_small_step])


def _read_life_table(total: Sums, unit: float) -> LifeTable:
    """Return the pooled life table, with an axis of strata, in the weights' own scale."""
    entered = total.get("entered", np.zeros_like(total["died"]))
    return LifeTable(
        died=_round_counts(total["died"] * unit),
        censored=_round_counts(total["left"] * unit),
        entered=_round_counts(entered * unit),
        squares=total["squares"] * unit**2 if "squares" in total else None,
    )


def _are_integers(sums: Array) -> bool:
    """Return whether all sums are integers, apart from the rounding error of the aggregation."""
    return np.allclose(sums, np.rint(sums), rtol=1e-13, atol=0)


def _round_counts(sums: Array) -> Array:
    """Remove the rounding error of the aggregation from sums that are all integers."""
    return np.rint(sums) if _are_integers(sums) else sums
