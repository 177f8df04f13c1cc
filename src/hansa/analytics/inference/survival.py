"""Kaplan-Meier survival curves or cumulative incidences by group, with the log-rank test.

The modules ``kaplan_meier`` and ``log_rank`` have the estimators, and describe the *bins* in which the rows are counted.
Their axis is the grid or else the event times, together with the other times that the plan names.

Once the groups are settled, the query goes through these phases:

    summary   one round pools the number of rows and their weight, and sets ``unit``, by which weights are then divided
    times     without a grid, the parties find the times that have an event (see the module ``event_times``)
    counts    one round pools, per group and bin, the weight of the events (``died``), of the censored rows (``left``)
              and of the rows that have ``competed`` or ``entered``, and per time the number of people ``at risk``, which
              decides where a curve is suppressed

If the variances need more than those counts, the last round is repeated with the pooled ``life table`` in its state, and the
parties add their clusters' shares of the variances (see the module ``curve_jackknife``).

If the strata include the site, each party computes the stratified test's scores at its own exact times, and adds them to
the last round. Other strata divide the counts further.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import ClassVar, Final, Literal, final

import numpy as np

from hansa.analytics import cluster_robust, wide_sums
from hansa.analytics.cluster_robust import CLUSTERED, SEVERAL_ROWS
from hansa.analytics.disclosure.rounding import allows_fine_rounding
from hansa.analytics.factors.labels import Label, format_level, format_number, normalize_labels
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.inference import (
    cluster_counts,
    curve_checks,
    curve_jackknife,
    event_times,
    events,
    kaplan_meier,
    log_rank,
)
from hansa.analytics.inference.binned_rows import CENSORED, COMPETED, DIED, BinnedRows, CurveRows
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.follow_up import FollowUpColumns, normalize_strata
from hansa.analytics.inference.follow_up_checks import CoveredRows, declare_events, declare_follow_up
from hansa.analytics.inference.kaplan_meier import LifeTable, Variances
from hansa.analytics.inference.model_output import round_for_clusters
from hansa.analytics.inference.survival_answer import CurveReport, arrange_columns
from hansa.analytics.options import Weightable
from hansa.analytics.query import (
    REPEATED_PEOPLE,
    Answer,
    Reveals,
    State,
    Sums,
    drop_site,
    get_min_rows,
    require_finite,
)
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.sequences import Times
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import ThreatModel, ThreatStatement
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError
from hansa.presentation.answer_view import FULL_CURVE

THREAT_MODEL: Final = ThreatModel(
    "The server sees each group's pooled number of events, of censored rows and of entering rows at and between the"
    " times, even one, and with strata that span the sites it sees them per stratum.",
    extends="hansa.analytics.factors.query",
    statements=(
        ThreatStatement(
            "Strata that include the site add only the pooled scores of the test and their covariance.",
            when=lambda run: run.component.strata,
        ),
        ThreatStatement(
            "Without a grid, the server, all parties and the answer's readers learn the exact time of each event,"
            " though not whose it is.",
            when=lambda run: not run.component.grid,
        ),
        ThreatStatement(
            "A grid as fine as the recorded times, such as a daily one, reveals the time of each event.",
            when=lambda run: run.component.grid,
        ),
        ThreatStatement(
            "For variances by cluster, which people with dependent rows get by default, all parties learn those"
            " pooled counts too, and the server sees how many clusters have one row or several, the sum of their"
            " squared sizes and the exact variances."
        ),
        ThreatStatement(
            "The parties also learn the counts if entry times meet competing events or sampling weights.",
            when=lambda run: run.component.entry,
        ),
    ),
)

_MAX_STRATIFIED_COUNTS: Final = 2**22
"""The maximum number of bins over all groups and strata."""

_COUNTS: Final = ("died", "left", "competed", "entered")
"""The sums that make up a life table. The first three are in the order of the outcomes."""
_POOLED_TABLE: Final = "life table"


@final
@dataclass(frozen=True)
class Survival(RecordsSettings, Weightable, FactorQuery):
    """Each group's Kaplan-Meier survival curve and median, with 95% confidence intervals and the log-rank test.

    Each row of the answer has the number ``at_risk`` at its time, and the ``events`` and ``censored`` rows up to and
    including that time. The table ``summary`` has each group's median with its interval, and its restricted mean.

    With ``competing``, the curve is the Aalen-Johansen estimate of the event's cumulative ``incidence``, the log-rank test
    compares its cause-specific hazards, and the summary has the mean time lost in place of median and restricted mean.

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
        report_at: the strictly increasing times of the answer's rows. By default, those of the grid or of the events. The
            figure draws those in any case, from the table ``full_curve``.
        horizon: the time up to which the restricted mean survival is taken; None for no restricted mean.
        entry: the column with the time after which a row is at risk (left truncation); None if all are from the start.
        strata: the column or columns within which a further, stratified log-rank test compares the groups. With ``"site"``
            among them, that test uses the exact times, none of which leaves a site.
        robust: whether the weights are sampling weights, such as inverse propensities, for which the intervals and the
            tests then use robust variances. Otherwise they count as frequencies, and fractional weights give no test.
        competing: the value or values of ``event`` that rule the event out, such as death from another cause. It needs
            ``event_value``, and only the remaining values are censored.
        cluster: a column whose rows with one value at one site are dependent, for cluster-robust intervals and tests. By
            default the clusters are the source's persons, unless their rows only split one follow-up into intervals.
        median_method: for a curve that stays at exactly one half, whether the median is the ``"first"`` time of that
            plateau, or its ``"midpoint"`` as in R.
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
    competing: EventValue = None
    cluster: str | None = None
    median_method: Literal["first", "midpoint"] = "midpoint"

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
        validation.choice("Survival.median_method", self.median_method, ("first", "midpoint"))
        object.__setattr__(self, "competing", events.normalize_competing("Survival", self.competing, self.event_value))
        object.__setattr__(self, "strata", normalize_strata("Survival", self.strata))

        if self.by is None and self.groups:
            raise ConfigError("Survival: by and groups belong together; set by to the grouping column")
        if self.strata and (self.by is None or self.by in self.strata):
            raise ConfigError("Survival: strata are for comparing groups; set by to a column that is not among them")

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(),
            analysed_columns=drop_unset(self.by, self.time, self.event, self.entry, *self.strata),
            block_settings=("strata", "cluster"),
            further_columns=drop_site(self.strata),
            group_column=self.by,
            may_cluster=True,
            has_robust_setting=True,
        )

    @property
    def rounds(self) -> int:
        preparation_rounds = 0 if self.by is None else PREPARATION_ROUNDS
        search_rounds = 0 if self.grid else event_times.MAX_ATTEMPTS
        summary_and_count_rounds = 2
        return preparation_rounds + search_rounds + summary_and_count_rounds + self._always_needs_rows

    @property
    def _has_competing(self) -> bool:
        return self.competing is not None

    @property
    def _has_unreported_times(self) -> bool:
        reports_whole_grid = bool(self.grid) and set(self.grid) <= set(self.report_at)
        return bool(self.report_at) and not reports_whole_grid

    @property
    def _always_needs_rows(self) -> bool:
        """Whether the life table does not determine the variances even if each person has one row."""
        needs_pairs_of_times = self.entry is not None and (self.robust or self._has_competing)
        return self.cluster is not None or needs_pairs_of_times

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
        return [
            *super().list_labels(),
            *events.list_event_labels(self.event, self.event_value),
            *events.list_event_labels(self.event, self.competing),
        ]

    def _name_numbers(self) -> Sequence[str]:
        names = self._follow_up.list_names()
        return names if self.cluster is None else [*names, self.cluster]

    def _describe_incomplete_rows(self) -> str:
        return self._follow_up.describe_exclusion(super()._describe_incomplete_rows())

    def _read_numbers(self, table: Table) -> Array:
        numbers = self._follow_up.read_numbers(table)
        clusters = cluster_robust.read_clusters(table, self.cluster)
        if clusters is not None:
            numbers[clusters < 0] = np.nan
        return numbers

    def _read_rows(self, table: Table, design: Design) -> CurveRows:
        """Return the rows that the query covers."""
        mask, codes, weights = self._select_rows(table, design)
        follow_up = self._follow_up.build(self._read_numbers(table)[mask], codes, weights, design)
        groups = np.zeros(len(weights), np.int64) if self.by is None else codes[self.by]

        outcomes = np.where(follow_up.died, DIED, CENSORED)
        if self._has_competing:
            outcomes[events.read_events(table, self.event, self.competing, competes=True)[mask] == 1] = COMPETED
        return CurveRows(mask, follow_up, outcomes, groups)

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
        if self._has_competing:
            shapes["competed"] = table_shape
        if self.robust:
            shapes["squares"] = (2 + self._has_competing, *table_shape)
        if self._follow_up.is_by_site:
            shapes |= {"excess": (n_groups,), "covariance": (n_groups, n_groups), "stored site": ()}
        if "people repeat" in state:
            shapes["dependent"] = ()
        if _POOLED_TABLE in state:
            shapes["curve variances"] = shapes["at risk"]
            shapes["area variances"] = (n_groups,)
            shapes["score covariances"] = (2, n_groups, n_groups)
        if CLUSTERED in state:
            shapes[cluster_counts.COUNTS] = (len(cluster_counts.ClusterCounts._fields),)
            shapes["clusters by group"] = (n_groups,)
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        groups = self._name_groups(design)

        def read_covered(table: Table) -> CoveredRows:
            mask, rows, _, codes = self._read_rows(table, design)
            return CoveredRows(mask, rows, (codes[:, None] == np.arange(1, len(groups))).astype(np.float64))

        labels = [group.strip() for group in groups[1:]]
        supports: list[Support[Table]] = [
            replace(self._declare_rows(design), guards_inference=True),
            declare_events(read_covered),
            *declare_follow_up(self._follow_up, design, labels, read_covered),
        ]
        if not self.grid:
            return supports

        steps = curve_checks.CurveSteps(
            read=partial(self._read_rows, design=design),
            times=self.report_at or self.grid,
            n_groups=len(groups),
            has_entry=self.entry is not None,
            has_competing=self._has_competing,
        )
        if self._has_unreported_times:
            supports.append(steps.declare_figure(sorted({*self.grid, *self.report_at})))
        return [*supports, *steps.declare(self.horizon)]

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return this party's sums for the current phase."""
        rows = self._read_rows(table, design)
        phase = self._get_phase(state)
        if phase == "summary":
            return self._summarize_rows(table, rows)
        if phase == "times":
            return {"times": event_times.encode_times(rows.event_times, state)}

        shape = self._get_table_shape(design, state)
        _, n_groups, _ = shape
        axis = self._get_axis(state)
        persons = table.persons if "people repeat" in state else None
        binned = rows.bin(axis, persons, has_entry=self.entry is not None)
        if self._follow_up.is_by_site:
            binned = binned.merge_strata()

        sums = self._count_by_bin(state, binned, shape)
        sums["at risk"] = binned.count_clusters_at_risk(n_groups, len(axis))
        if "people repeat" in state:
            sums["dependent"] = np.asarray(rows.are_dependent(persons))

        if CLUSTERED in state:
            clusters, counts = cluster_counts.find_clusters(
                table, self.cluster, rows.mask, lambda: (np.eye(n_groups)[rows.group], rows.follow_up.stratum)
            )
            sums[cluster_counts.COUNTS] = np.array(counts, np.float64)

            # A person stands for at most one cluster of a group.
            first_rows = binned.split_clusters_by_group().find_first_rows()
            pairs = np.unique((clusters * n_groups + rows.group)[first_rows])
            sums["clusters by group"] = np.bincount(pairs % n_groups, minlength=n_groups)
            binned = binned._replace(cluster=clusters)

        if self._follow_up.is_by_site:
            sums |= self._score_local_strata(state, rows, binned.cluster, n_groups)
            sums["stored site"] = self._follow_up.flag_stored_site(table)
        if _POOLED_TABLE in state:
            # A frequency stands for that many independent rows, whose squared influences add up.
            weights = binned.weights if self.robust or CLUSTERED in state else np.sqrt(binned.weights)
            sums |= self._run_jackknife(state, LifeTable(*state[_POOLED_TABLE]), binned._replace(weights=weights))
        return sums

    def _summarize_rows(self, table: Table, rows: CurveRows) -> Sums:
        """Return the sums of the summary phase."""
        n_rows = len(rows.group)
        weights = rows.follow_up.weights
        summary = {
            "rows": np.asarray(n_rows),
            "weight": wide_sums.encode_moments(np.zeros(n_rows), weights),  # only the total weight is needed
            "weighted": np.asarray(table.weights is not None),
            "event": events.spell_event(table, self.event, self.event_value),
        }
        if not self.grid:
            summary["distinct"] = np.asarray(len(np.unique(rows.event_times)))
        return summary

    def _count_by_bin(self, state: State, rows: BinnedRows, shape: tuple[int, ...]) -> dict[str, Array]:
        """Return this party's life table."""
        weights = rows.weights / state["unit"]
        by_outcome = [weights * (rows.outcome == outcome) for outcome in range(2 + self._has_competing)]

        sums = {
            _COUNTS[outcome]: rows.sum_by_bin(rows.exit, values, shape) for outcome, values in enumerate(by_outcome)
        }
        if rows.entry is not None:
            sums["entered"] = rows.sum_by_bin(rows.entry, weights, shape)
        if self.robust:
            sums["squares"] = np.array([rows.sum_by_bin(rows.exit, values**2, shape) for values in by_outcome])
        return sums

    def _run_jackknife(self, state: State, by_stratum: LifeTable, rows: BinnedRows) -> dict[str, Array]:
        """Return the share of some rows in the variances, and in the covariances of the plain and the stratified scores."""
        merged = by_stratum.merge_strata()
        widths = kaplan_meier.measure_widths(self._get_axis(state), self.horizon)
        variances = curve_jackknife.estimate_variances(merged.get_stratum(0), rows, widths)

        plain = curve_jackknife.estimate_score_covariance(merged, rows.merge_strata())
        stratified = curve_jackknife.estimate_score_covariance(by_stratum, rows)
        return {
            "curve variances": variances.of_curves,
            "area variances": variances.of_areas,
            "score covariances": np.array([plain, stratified]) / state["unit"] ** 2,
        }

    def _has_robust_tests(self, state: State) -> bool:
        return self.robust or self.cluster is not None or "dependent" in state

    def _score_local_strata(self, state: State, rows: CurveRows, clusters: Array, n_groups: int) -> dict[str, Array]:
        """Return this party's scores for the stratified test, divided like the weights."""
        indicators = np.eye(n_groups)[rows.group]
        is_robust = self._has_robust_tests(state)
        scores = log_rank.score_local_strata(rows.follow_up, indicators, clusters if is_robust else None)
        return {
            "excess": scores.excess / state["unit"],
            "covariance": scores.covariance / self._get_variance_unit(state),
        }

    def _get_variance_unit(self, state: State) -> float:
        """Return the scale of the test's covariance, which is linear in frequencies and quadratic in sampling weights."""
        unit = float(state["unit"])
        return unit**2 if self._has_robust_tests(state) else unit

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer, from the pooled sums of the current phase."""
        phase = self._get_phase(state)
        if phase == "counts":
            return self._ask_for_variances(state, total) or self._report(design, state, total)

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

    def _ask_for_variances(self, state: State, total: Sums) -> State | None:
        """Return the state in which the parties compute the variances; None if the totals suffice for the answer."""
        are_dependent = total.get("dependent", 0) > 0.5
        if _POOLED_TABLE in state or not (are_dependent or self._always_needs_rows):
            return None

        request = {**state, _POOLED_TABLE: np.array(_read_life_table(total, float(state["unit"])))}
        if are_dependent:
            request["dependent"] = np.ones(())
        if self.cluster is not None or "people repeat" in state:
            request[CLUSTERED] = np.ones(())
        return request

    def _start(self, design: Design, total: Sums) -> State:
        """Check the pooled summary, and return the state of the search for event times or of the counts."""
        min_groups = min(2, len(self.groups))  # of the groups that the plan lists, two must remain to be compared
        if not total["rows"] > 0.5 or len(self._name_groups(design)) < min_groups:
            raise RunError(f"Survival: a group has too few rows. {' '.join(design.remarks)}".rstrip(" ."))

        design = design.add_remarks(*events.describe_event(self.event, self.event_value, total["event"]))
        if self._has_competing:
            labels = [format_level(label) for _, label in events.list_event_labels(self.event, self.competing)]
            design = design.add_remarks(
                f"The curve is its cumulative incidence (Aalen-Johansen), with {self.event} = {' or '.join(labels)} as"
                " a competing event."
            )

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
        if REPEATED_PEOPLE in total:
            state = {**state, "people repeat": np.ones(())}
        if self.grid:
            return state
        if not total["distinct"] > 0.5:
            raise RunError(f"Survival: no row has the event in '{self.event}'", remedy="check event_value")

        return {**state, **event_times.start_search(total["distinct"].item())}

    def _report(self, design: Design, state: State, total: Sums) -> Answer:
        """Build the answer from the pooled life table."""
        groups = self._name_groups(design)
        axis = self._get_axis(state)
        unit = float(state["unit"])
        by_stratum = _read_life_table(total, unit)
        table = by_stratum.merge_strata().get_stratum(0)
        if _POOLED_TABLE not in state and (self.robust or self._has_competing):
            squares = total["squares"] * unit**2 if self.robust else np.array(by_stratum[:3])
            total = {**total, **self._run_jackknife(state, by_stratum, BinnedRows.from_squares(squares))}

        # Without entry times the rows at risk only fall, and the time at which none is left would show the last one's.
        is_suppressed = np.isnan(total["at risk"])
        if self.entry is None:
            is_suppressed = is_suppressed.cumsum(axis=1) > 0
        report = CurveReport(
            table=table,
            axis=axis,
            variances=_read_variances(total, table, kaplan_meier.measure_widths(axis, self.horizon)),
            has_competing=self._has_competing,
            interval=self.interval,
            median_method=self.median_method,
            is_suppressed=is_suppressed,
        )

        listed = self._list_reported_times(state, total)
        thinning = curve_checks.read_thinning(total, (len(groups), len(listed)))
        series, remarks_on_gaps = report.list_series(listed, thinning)

        texts: dict[str, Array] = {}
        if thinning.is_thinned.any():
            step = get_min_rows(total) * max(1.0, unit)
            texts, remarks_on_rounding = report.fill_gaps(series, listed, thinning, step)
            remarks_on_gaps += remarks_on_rounding

        # The tests and the medians rest on the whole curves, also where these are thinned.
        notes, remarks_on_tests = self._run_tests(state, total, by_stratum) if len(groups) > 1 else ({}, [])
        has_few_events = curve_checks.find_few_early_events(total, len(groups))
        summary = report.summarize([group.strip() or "all" for group in groups], self.horizon, has_few_events)
        for group, median in zip(groups, summary.columns.get("median", ()), strict=False):
            notes[f"{group}median"] = median
        if CLUSTERED in state:
            notes["clusters"] = cluster_counts.read_cluster_counts(total).clusters

        remarks = [
            *design.remarks,
            *self._describe_clusters(state, total),
            *report.describe_grid(has_test=len(groups) > 1, has_horizon=self.horizon is not None),
            *remarks_on_gaps,
            *remarks_on_tests,
        ]
        if self.event_value is not None and not by_stratum.died.any():
            remarks.append("No row has the event; check event_value.")

        format_time = format_level if self.report_at or self.grid else format_number
        labels = [format_time(time) for time in axis[listed].tolist()]
        columns = arrange_columns(groups, series)
        answer = Answer.of(
            labels,
            columns,
            notes,
            remarks=remarks,
            texts=arrange_columns(groups, texts),
            kind="survival",
            tables={"summary": summary, **self._tabulate_for_figure(report, groups, state, total)},
        )
        if cluster_counts.needs_rounding(total):
            return round_for_clusters(answer, is_fine=allows_fine_rounding(total))
        return answer

    def _tabulate_for_figure(
        self, report: CurveReport, groups: Sequence[str], state: State, total: Sums
    ) -> dict[str, Answer]:
        """Return the further table with the curves at all times; none if the answer's own table has all that may be shown."""
        if not self._has_unreported_times:
            return {}

        times = np.union1d(self.grid or state["times"], self.report_at)
        is_thinned = curve_checks.read_figure_thinning(total, (len(groups), len(times)))
        if is_thinned is None:
            return {}
        return {FULL_CURVE: report.tabulate_full_curves(groups, np.searchsorted(report.axis, times), is_thinned)}

    def _describe_clusters(self, state: State, total: Sums) -> list[str]:
        """Return the remarks on how the intervals and tests treat the rows of one person or cluster."""
        if "people repeat" in state and not self._has_robust_tests(state):
            return [f"{SEVERAL_ROWS}, which only split their follow-up, and the intervals and tests allow for that."]
        if CLUSTERED not in state:
            return []

        remarks = cluster_counts.describe_clusters(self.cluster, total, len(total["at risk"]) - 1)
        if _find_few_clusters(total).any():
            remarks.append("A group has too few clusters for intervals and tests; choose smaller clusters.")
        return remarks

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
        is_robust = self._has_robust_tests(state)
        scores = {"": log_rank.score_life_table(by_stratum.merge_strata())}
        if self._follow_up.pooled_strata:
            scores["stratified "] = log_rank.score_life_table(by_stratum)
        if is_robust:
            for prefix, covariance in zip(scores, total["score covariances"], strict=False):
                scores[prefix] = scores[prefix]._replace(covariance=covariance * self._get_variance_unit(state))
        if self._follow_up.is_by_site:
            excess = total["excess"] * state["unit"]
            scores["stratified "] = log_rank.Scores(excess, total["covariance"] * self._get_variance_unit(state))

        notes: dict[str, float] = {}
        unit = float(state["unit"]) if is_robust else 1.0  # a robust test does not depend on the weights' scale
        for prefix, (excess, covariance) in scores.items():
            test = log_rank.run_test(log_rank.Scores(excess / unit, covariance / unit**2))
            notes |= {prefix + name: value for name, value in test.items()}

        remarks = self._follow_up.describe_strata("The second log-rank test", float(total.get("stored site", 0)))
        if self._has_competing:
            remarks.append("The log-rank test compares the cause-specific hazards, and not the cumulative incidences.")

        if _find_few_clusters(total).any():
            notes = dict.fromkeys(notes, np.nan)
        elif not is_robust and not all(map(_are_integers, by_stratum)):
            notes = dict.fromkeys(notes, np.nan)
            remarks.append("There is no log-rank test, because fractional weights are no frequencies; set robust.")
        elif np.isnan(list(notes.values())).any():
            remarks.append("A log-rank test is undefined, because no two groups are at risk at the time of an event.")
        return notes, remarks


def _read_life_table(total: Sums, unit: float) -> LifeTable:
    """Return the pooled life table, with an axis of strata, in the weights' own scale."""
    zeros = np.zeros_like(total["died"])
    return LifeTable(*(_round_counts(total.get(name, zeros) * unit) for name in _COUNTS))


def _read_variances(total: Sums, table: LifeTable, widths: Array) -> Variances:
    """Return the variances of the jackknife if the totals have them, and otherwise Greenwood's."""
    if "curve variances" not in total:
        return kaplan_meier.estimate_greenwood_variances(table, widths)

    is_unknown = _find_few_clusters(total)
    return Variances(
        np.where(is_unknown[:, None], np.nan, total["curve variances"].clip(min=0)),
        np.where(is_unknown, np.nan, total["area variances"].clip(min=0)),
    )


def _find_few_clusters(total: Sums) -> Array:
    """Return the mask of the groups with too few clusters for a variance.

    A group's influences add up to zero. So one cluster gives none, and one beside a few people would show their influences.
    """
    too_few = get_min_rows(total) if cluster_counts.needs_rounding(total) else 1
    clusters = total.get("clusters by group", np.full(len(total["at risk"]), np.inf))
    return np.asarray(np.rint(clusters) <= too_few)


def _are_integers(sums: Array) -> bool:
    """Return whether all sums are integers, apart from the rounding error of the aggregation."""
    return np.allclose(sums, np.rint(sums), rtol=1e-13, atol=0)


def _round_counts(sums: Array) -> Array:
    """Remove the rounding error of the aggregation from sums that are all integers."""
    return np.rint(sums) if _are_integers(sums) else sums
