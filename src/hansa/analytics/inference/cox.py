"""Cox proportional hazards regression, plain or stratified, at the exact event times or on a time grid.

A time's *risk set* is the rows that have entered, and have had neither their event nor their censoring before it. If the
model is stratified by site, each party has its own risk sets (see the module ``cox_by_site``). Otherwise they span the
parties (see the module ``cox_pooled``).

Once the factors' levels are settled, the query goes through these phases:

    summary     one round pools the row counts and the covariates' means and standard deviations
    times       for pooled risk sets without a grid, the parties find the times that have an event
    fit         in each round the server takes a Newton step on the partial likelihood (see the module
                ``partial_likelihood``)
    residuals   with ``robust``, clusters or strata by site, one last round pools sums of the rows' residuals

The public state of these rounds holds:

    at, before      the coefficients at which the next sums are taken, and those of the last accepted step
    steps           the number of Newton steps so far; ``newton.start`` lists the other entries of the solver
    centre, scale   each covariate's mean and standard deviation; the fit runs on standardized covariates
    unit            the power of two by which the weights are divided
    repeats         whether the weights count as repeated rows
    rows, died      the numbers of rows and of events, for the answer
    null likelihood the log-likelihood of the model without covariates
    covariance      after the fit, the inverse of the information

The summary's sums that concern events are named ``event`` (the values that mean an event), ``died`` (their total number)
and ``events`` (their number at each time of the grid).

Reference: Cox, "Regression Models and Life-Tables", Journal of the Royal Statistical Society B 34(2), 1972.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from typing import ClassVar, Final, Literal, TypeAlias, final

import numpy as np
from msgspec import structs

from hansa.analytics import wide_sums
from hansa.analytics.cluster_robust import CLUSTERED
from hansa.analytics.factors.labels import Label
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design
from hansa.analytics.fit import Fit, NoEstimate
from hansa.analytics.formulas.special_terms import move_special_terms
from hansa.analytics.inference import (
    cox_by_site,
    cox_grid,
    cox_merging,
    cox_people,
    cox_pooled,
    event_times,
    events,
    newton,
    partial_likelihood,
    proportional_hazards,
)
from hansa.analytics.inference.clustered_model import ClusteredModel
from hansa.analytics.inference.coefficients import Estimates, describe_ridge
from hansa.analytics.inference.cox_people import DEPENDENT
from hansa.analytics.inference.design_matrix import ModelSettings, RegressionQuery, describe_errors, flag_weights
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.follow_up import FollowUp, FollowUpColumns, normalize_strata
from hansa.analytics.inference.follow_up_checks import CoveredRows, declare_events, declare_follow_up
from hansa.analytics.inference.model_cells import list_penalties
from hansa.analytics.query import (
    REPEATED_PEOPLE,
    Answer,
    State,
    Sums,
    get_min_rows,
    get_suppressed,
    require_columns,
    require_finite,
    require_rows,
)
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.sequences import Times
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The parties receive each column's pooled mean and standard deviation, and every step's coefficients.",
    extends="hansa.analytics.inference.clustered_model",
    statements=(
        ThreatStatement(
            "With strata by site, the server sees the pooled log-likelihood, gradient and information of every step,"
            " the mean and standard deviation of the event times, which the parties receive too, and sums of"
            " residuals and of the information over all rows, also weighted by time; it sees no event time and no"
            " risk set.",
            when=lambda run: run.component._is_by_site,
        ),
        ThreatStatement(
            "Without strata by site, the server sees the pooled sums over each time's risk set. Two consecutive sets"
            " differ by the rows that left or entered between them, so the server can recover the covariates of a row"
            " that does so alone, though not whose they are. Nodes merge the times of a grid until each has"
            " ``min_rows`` events, unless their profile is ``trusted``, but fewer rows may be censored between two of"
            " them. The parties then also receive the times that have an event and which of them are tied, and with"
            " ``robust`` or clusters each risk set's hazard and mean covariates, from which they can recover rows as"
            " the server can.",
            when=lambda run: not run.component._is_by_site,
        ),
        ThreatStatement(
            "If people have several rows, the server learns at how many parties someone has overlapping rows or"
            " several events."
        ),
    ),
    reveals=(
        Leak(
            f"{THE_SERVER} can read the covariates of a person who is the only one to enter or leave a risk set",
            Harm.RECORDS,
            when=lambda run: not run.component._is_by_site,
        ),
    ),
)

_OTHER_ROUNDS: Final = 4
"""The rounds besides the search for times and the Newton steps: the summary, a repeat with limbs, the residuals, and
one in which the solver reports that it has not converged."""
_MIN_STEPS_TO_DIVERGE: Final = 3
"""Within this many steps, an overflow counts as an overshoot and not as divergence."""
_ROWS_PER_COEFFICIENT: Final = 10
"""The rows that a party needs if the server sees its own derivatives, as in a regression."""

_Phase: TypeAlias = Literal["summary", "times", "fit", "residuals"]


def _get_phase(state: State) -> _Phase:
    """Return the phase of the next round, which shows in the entries that earlier phases added to the state."""
    if "centre" not in state:
        return "summary"
    if "at" not in state:
        return "times"
    if "covariance" not in state:
        return "fit"
    return "residuals"


@final
@dataclass(frozen=True)
class Cox(ClusteredModel):
    """Cox proportional hazards regression: the hazard ratios of the pooled fit, and a test of proportional hazards.

    With ``strata="site"``, each site has its own baseline hazard. The fit then uses the exact times although none leaves
    a site, nodes answer it under their default policy, and the answer has the concordance.
    If the tables store a column called ``site``, each of its values at each site is a stratum. To stratify across the sites
    by such a column, as by the site of a tumour, give it another name among the plan's variables.

    Rows with a missing value are excluded. Integer weights count as repeated rows, also in Efron's method. With
    fractional weights, ``robust`` or ``cluster``, tied rows share their mean weight, as in R and lifelines.

    If the data names its ``person`` column, and someone has several events or overlapping rows, the standard errors are
    clustered by person. On a grid that spans the sites, this needs ``min_rows = 1``; otherwise the answer has a warning.

    Args:
        columns: the covariates. A column of strings is a factor.
        time: the column with the time to the event or to censoring.
        grid: strictly increasing times, which a plan file may write as ``"0 to 720 by 30"``.
            Each time is rounded up to the grid; rows beyond the last are censored. Empty
            for the exact times. Unless the strata include the site, these can reveal single rows to the server and need
            ``min_rows = 1`` in a node's policy, and nodes merge a grid's times until each has ``min_rows`` events.
        event: the column that tells an event from censoring.
        formula: the right side of a model formula in place of ``columns``, such as ``"age + female * ecog"``. As in R,
            it may also give other settings: ``"Surv(time, status == 2) ~ age + strata(site) + cluster(ward)"``.
        event_value: the value or values of ``event`` that are the event; all others are censored. Not needed for 0/1,
            booleans, or an unambiguous pair such as alive/dead.
        ties: the method for tied event times, ``"efron"`` or ``"breslow"``.
        ridge: the coefficient of the L2 penalty ``|b|**2 / 2`` on the log-likelihood; 0 for none.
        factors: the numeric covariates that are categorical codes.
        levels: for some factors, the levels to use. Otherwise those with at least ``min_rows`` rows are discovered.
        reference: for some factors, the reference level. Otherwise it is the first.
        robust: whether to report sandwich standard errors, which sampling weights need. Unless the strata include the
            site, the parties then learn as much about the risk sets as the server, so a node's policy needs ``min_rows = 1``.
        strata: the column or columns, such as ``"site"``, for each combination of whose values the baseline hazard may differ.
        entry: the column with the time after which a row is at risk (left truncation); None if all are from the start.
        contrasts: linear combinations of coefficients to estimate and test, such as ``"ecog + female:ecog"``.
        likelihood_ratio_tests: terms to test, such as ``"stage"`` or ``"female:ecog"``. Each is left out together with the
            interactions that contain it. With clusters, the tests are robust Wald tests.
        cluster: the column whose values, within a site, group the rows for sandwich standard errors, in place of the
            persons. It needs the same of a node's policy as ``robust``.
    """

    columns: tuple[str, ...] = ()
    time: str = ""
    grid: Times = ()
    event: str = TARGET
    _: KW_ONLY
    formula: str = ""
    event_value: EventValue = None
    ties: Literal["efron", "breslow"] = "efron"
    ridge: float = 0.0
    factors: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)
    reference: Mapping[str, Label] = field(default_factory=dict, hash=False)
    robust: bool = False
    strata: tuple[str, ...] | str = ()
    entry: str | None = None
    contrasts: tuple[str, ...] = ()
    likelihood_ratio_tests: tuple[str, ...] = ()
    cluster: str | None = None

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "died", "level rows"})
    _has_intercept: ClassVar[bool] = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        move_special_terms(self, ("Surv", "strata", "cluster"))
        require_finite(self, "grid")
        if not self.formula:
            require_columns(self, self.columns)
        if not self.time:
            raise ConfigError("Cox: time is required; set it to the column with the time to the event or to censoring")

        event_times.require_increasing("Cox", self.grid)
        validation.choice("Cox.ties", self.ties, ("efron", "breslow"))
        validation.not_negative("Cox.ridge", self.ridge)
        object.__setattr__(self, "event_value", events.normalize_event("Cox", self.event_value))
        object.__setattr__(self, "strata", normalize_strata("Cox", self.strata))
        self._normalize_factors()

        if not self._formula.terms:
            raise ConfigError(f"Cox: the formula {self.formula!r} has no covariate, and the model has no intercept")
        for name in self._follow_up.pooled_strata:
            if name in self._list_covariates():
                raise ConfigError(f"Cox: '{name}' is constant within its own strata; make it a covariate or a stratum")

    @property
    def model_settings(self) -> ModelSettings:
        return ModelSettings(
            family="cox",
            outcome_columns=(self.time, self.event, self.entry),
            has_event_value=self.event_value is not None,
            ridge=self.ridge,
            robust=self.robust,
            cluster=self.cluster,
            strata=tuple(self.strata),
        )

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + event_times.MAX_ATTEMPTS + _OTHER_ROUNDS + newton.MAX_STEPS

    @property
    def searches(self) -> bool:  # type: ignore[override]
        """Whether the sums of several rounds jointly reveal rows, as those over pooled risk sets do."""
        return not self._is_by_site

    @property
    def exposes_rows(self) -> bool:
        return not self._is_by_site and (not self.grid or self._asks_for_sandwich)

    @property
    def _asks_for_sandwich(self) -> bool:
        return self.robust or self.cluster is not None

    def _is_robust(self, state: State) -> bool:
        return self.robust or CLUSTERED in state

    def _needs_clusters(self, total: Sums) -> bool:
        if self._asks_for_sandwich:
            return super()._needs_clusters(total)

        # A score residual needs the hazards. Those of pooled risk sets expose rows, which the plan must have declared.
        may_know_hazards = self._is_by_site or self.exposes_rows or get_min_rows(total) <= 1
        return may_know_hazards and bool(total.get(DEPENDENT, 0) > 0.5)

    @property
    def _follow_up(self) -> FollowUpColumns:
        return FollowUpColumns(
            time=self.time,
            event=self.event,
            event_value=self.event_value,
            entry=self.entry,
            strata=self.strata,
            landmarks=self.grid,
        )

    @property
    def _is_by_site(self) -> bool:
        return self._follow_up.is_by_site

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {**super()._declare_levels(), **dict.fromkeys(self._follow_up.pooled_strata, ())}

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.event, self.event_value)]

    def predict(self, table: Table, fit: Fit) -> Array:
        """Return each row's log hazard ratio to a row of its stratum whose covariates are all zero."""
        return RegressionQuery.predict(replace(self, strata=()), table, fit)

    def _name_numbers(self) -> Sequence[str]:
        return self._follow_up.list_names()

    def _describe_incomplete_rows(self) -> str:
        return self._follow_up.describe_exclusion(super()._describe_incomplete_rows())

    def _read_numbers(self, table: Table) -> Array:
        return self._follow_up.read_numbers(table)

    def _read_rows(self, table: Table, design: Design) -> CoveredRows:
        """Return the rows that the query covers, with their times as the table has them."""
        mask, codes, _ = self._select_rows(table, design)
        x, numbers, weights = self._build_matrix(table, design)
        return CoveredRows(mask, self._follow_up.build(numbers, codes, weights, design), x)

    def _read_rows_on_grid(self, table: Table, design: Design) -> CoveredRows:
        """Return the rows that the query covers, with their times as the model sees them."""
        covered = self._read_rows(table, design)
        if not self.grid:
            return covered

        is_continued = cox_people.find_continued_rows(*self._read_people(table, design))
        return covered._replace(follow_up=cox_grid.round_to_grid(self.grid, covered.follow_up, is_continued))

    def _read_people(self, table: Table, design: Design) -> tuple[FollowUp, Array | None]:
        """Return the exact follow-up of the covered rows, and their persons if the table names them."""
        mask, rows, _ = self._read_rows(table, design)
        return rows, None if table.persons is None else table.persons[mask]

    def _find_events(self, table: Table, design: Design, lowest: float) -> Array:
        return self._read_rows_on_grid(table, design).follow_up.died

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the current phase's sums."""
        size = len(self._name_coefficients(design))
        phase = _get_phase(state)
        if phase == "summary":
            return self._get_summary_shapes(design, size)
        if phase == "times":
            return {"times": (self._follow_up.count_pooled_strata(design), *event_times.get_shape(state))}
        if phase == "fit":
            shapes = cox_by_site.get_step_shapes(size) if self._is_by_site else cox_pooled.get_shapes(state)
            return {**shapes, DEPENDENT: ()} if DEPENDENT in state else shapes
        if self._is_by_site:
            return cox_by_site.get_residual_shapes(state, robust=self._is_robust(state))
        return cox_pooled.get_residual_shapes(state)

    def _get_summary_shapes(self, design: Design, size: int) -> Mapping[str, tuple[int, ...]]:
        shapes: dict[str, tuple[int, ...]] = {
            "rows": (),
            "died": (),
            "moments": (size, *wide_sums.MOMENTS_SHAPE),
            "weighted": (2,),
            "event": events.SPELLING_SHAPE,
        }
        if self._is_by_site:
            shapes |= {"event times": (1, *wide_sums.MOMENTS_SHAPE), "stored site": ()}
        elif self.grid:
            shapes["events"] = (self._follow_up.count_pooled_strata(design), len(self.grid))
        else:
            shapes["distinct"] = ()

        if self.grid:
            shapes["coarse"] = (2,)
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        read = partial(self._read_rows_on_grid, design=design)
        names = self._name_coefficients(design)
        min_local_rows = _ROWS_PER_COEFFICIENT * len(names) if self._is_by_site else 1

        supports: list[Support[Table]] = [
            self._declare_rows(design, parameters=len(names), min_local_rows=min_local_rows),
            declare_events(read),
            *self._declare_matrix(design, self.time, outcome_index=0),
            *declare_follow_up(self._follow_up, design, names, read),
        ]
        if self._is_by_site:
            supports.append(cox_by_site.declare_event_times(self.time, read))
        elif self.grid:
            supports.append(
                cox_merging.declare_steps(self._follow_up.count_pooled_strata(design), len(self.grid), read)
            )
        return supports

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return this party's sums for the current phase."""
        phase = _get_phase(state)
        if phase == "summary":
            return self._summarize_rows(table, design)

        _, rows, x = self._read_rows_on_grid(table, design)
        if phase == "times":
            return {"times": cox_pooled.encode_times(rows, self._follow_up.count_pooled_strata(design), state)}

        x = (x - state["centre"]) / state["scale"]
        rows = rows._replace(weights=rows.weights / state["unit"])
        clusters = self._read_clusters(table, design) if CLUSTERED in state else None
        if "merged" in state:
            rows, origins = cox_merging.apply_merging(rows, state)
            x = x[origins]
            clusters = origins if clusters is None else clusters[origins]

        if phase == "residuals":
            return self._sum_residuals(x, rows, state, clusters)

        if self._is_by_site:
            sums = cox_by_site.sum_derivatives(x, rows, state, is_efron=self.ties == "efron")
        else:
            sums = cox_pooled.sum_risk_sets(x, rows, state, cox_grid.to_times(self.grid, state["times"]))
        if DEPENDENT in state:
            sums = {**sums, DEPENDENT: np.asarray(cox_people.has_dependent_rows(*self._read_people(table, design)))}
        return sums

    def _sum_residuals(self, x: Array, rows: FollowUp, state: State, clusters: Array | None) -> Sums:
        if not self._is_by_site:
            return cox_pooled.sum_residuals(x, rows, state, clusters)
        return cox_by_site.sum_residuals(
            x, rows, state, self.grid, clusters, is_efron=self.ties == "efron", robust=self._is_robust(state)
        )

    def _summarize_rows(self, table: Table, design: Design) -> Sums:
        """Return the sums of the summary round."""
        _, exact_rows, x = self._read_rows(table, design)
        rows = self._read_rows_on_grid(table, design).follow_up
        times = rows.time[rows.died]
        strata = rows.stratum[rows.died]

        moments = [wide_sums.encode_moments(column, rows.weights) for column in x.T]
        sums = {
            "rows": np.asarray(len(x)),
            "died": np.asarray(len(times)),
            "moments": np.reshape(moments, (-1, *wide_sums.MOMENTS_SHAPE)),
            "weighted": flag_weights(table, rows.weights),
            "event": events.spell_event(table, self.event, self.event_value),
        }
        if self._is_by_site:
            sums["event times"] = wide_sums.encode_moments(
                cox_grid.to_times(self.grid, times), rows.weights[rows.died]
            )[None]
            sums["stored site"] = self._follow_up.flag_stored_site(table)
        elif self.grid:
            sums["events"] = np.zeros((self._follow_up.count_pooled_strata(design), len(self.grid)))
            np.add.at(sums["events"], (strata, times.astype(np.int64)), 1)
        else:
            sums["distinct"] = np.asarray(len(np.unique(times)))

        if self.grid:
            sums["coarse"] = cox_grid.flag_changes(self.grid, exact_rows)
        return sums

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer, from the pooled sums of the current phase."""
        phase = _get_phase(state)
        if phase == "summary":
            return self._start(design, total)
        if phase == "times":
            decoded = cox_pooled.decode_times(total["times"], state)
            if isinstance(decoded, list):
                return self._start_pooled_fit(state, decoded, total)
            return decoded
        if phase == "residuals":
            return self._report(design, state, total)

        if DEPENDENT in state:  # only in the first step
            if not self._needs_clusters(total):
                design = design.add_remarks(cox_people.describe_unclustered(float(total[DEPENDENT])))
            state = design.to_state({name: value for name, value in state.items() if name != DEPENDENT})

        take_step = self._step_by_site if self._is_by_site else self._step_on_pooled_sets
        return take_step(design, state, total)

    def _start(self, design: Design, total: Sums) -> State:
        """Return the state after the summary round: that of the search for event times, or of the first step."""
        rows = np.nan_to_num(total["rows"]).item()
        self._check_summary(total, rows)

        design = design.add_remarks(
            *events.describe_event(self.event, self.event_value, total["event"]),
            *self._describe_factors(design),
            *self._follow_up.describe_strata("The model", float(total.get("stored site", 0))),
            *describe_errors(total["weighted"], self._asks_for_sandwich),
            *cox_grid.describe_changes(total.get("coarse", np.zeros(2))),
        )
        if self.grid and self.entry is not None and REPEATED_PEOPLE not in total:
            design = design.add_remarks(cox_people.UNLINKED_ROWS)

        moments = wide_sums.decode_moments(total["moments"])
        weighted_parties, fractional_parties = total["weighted"]
        has_integer_weights = weighted_parties > 0.5 and fractional_parties < 0.5
        values = {
            "centre": moments.mean,
            "scale": moments.scale,
            "rows": np.rint(rows),
            "died": np.rint(total["died"]),
            "unit": wide_sums.choose_weight_unit(moments.weight[0], rows),
            "repeats": has_integer_weights and not self._asks_for_sandwich,
        }
        arrays = {name: np.asarray(value, np.float64) for name, value in values.items()}
        if REPEATED_PEOPLE in total and not self._asks_for_sandwich:
            arrays[DEPENDENT] = np.ones(())

        if self._is_by_site:
            times = wide_sums.decode_moments(total["event times"])
            if times.squares[0] > 0:
                arrays["clock"] = np.append(times.mean, times.scale)
            return design.to_state({**arrays, **newton.start(np.zeros(len(moments.mean)))})
        if not self.grid:
            return design.to_state({**arrays, **event_times.start_search(total["distinct"].item())})

        # The summary has already counted the events at each time of the grid.
        counts = np.rint(total["events"])
        by_stratum = list(
            map(cox_merging.merge_times, counts, get_suppressed(total, "steps", counts.shape), strict=True)
        )
        n_times = sum(len(stratum.times) for stratum in by_stratum)
        if n_times < np.count_nonzero(counts):
            arrays["merged"] = np.array(1)
            design = design.add_remarks(
                f"The grid was merged into {n_times} times with at least min_rows events each."
                ' The estimates are therefore approximate; a model with strata = "site" needs no grid.'
            )

        state = self._start_pooled_fit(design.to_state(arrays), by_stratum, total)
        return cox_merging.add_starts(state, counts) if "merged" in state else state

    def _check_summary(self, total: Sums, rows: float) -> None:
        """Check that the pooled data have enough rows, a coefficient to fit, and events.

        Raises:
            RunError: they do not.
        """
        n_coefficients = len(total["moments"])
        require_rows(rows, n_coefficients + 1)
        if not n_coefficients:
            names = ", ".join(self.list_covariates())
            raise RunError(
                f"Cox: every covariate is a factor with a single level that has min_rows rows: {names}",
                remedy="add another covariate",
            )

        if not total["died"] > 0.5:  # also true for a suppressed count, which is NaN
            error_class = RunError if np.isnan(total["died"]) else NoEstimate
            if self.grid:
                raise error_class(
                    "Cox: too few rows have an event within the grid",
                    remedy="check event_value, or extend the grid to later times",
                )
            raise error_class("Cox: too few rows have an event", remedy="check event_value")

    def _start_pooled_fit(self, state: State, by_stratum: Sequence[cox_pooled.EventCounts], total: Sums) -> State:
        """Return the state of the first Newton step on pooled risk sets."""
        state = cox_pooled.start_fit(state, by_stratum, is_efron=self.ties == "efron")

        times = cox_grid.to_times(self.grid, state["times"])
        if np.ptp(times) > 0:
            return {**state, "clock": np.array([times.mean(), times.std()])}
        return state

    def _step_by_site(self, design: Design, state: State, total: Sums) -> State:
        """Take a Newton step on the parties' own derivatives. On convergence, return the state of the last round."""
        result = self._take_newton_step(design, state, total, is_out_of_range=bool(total["overflow"] > 0.5))
        if not isinstance(result, newton.Maximum):
            return result

        if "clock" in state:
            state = {**state, "extended": np.ones(())}
        return _record_maximum(state, result, total)

    def _step_on_pooled_sets(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Take a Newton step on pooled risk sets. On convergence, return the answer or the state of the last round."""
        sets = cox_pooled.build_risk_sets(state, total)
        is_out_of_range = cox_pooled.is_out_of_range(sets, state, total)
        if is_out_of_range and not state["wide"]:
            return {**state, "wide": np.array(1)}  # the round is repeated with limbs

        with np.errstate(all="ignore"):
            derivatives = partial_likelihood.differentiate(sets, total["of events"], state["at"])
        result = self._take_newton_step(design, state, derivatives, is_out_of_range=is_out_of_range)
        if not isinstance(result, newton.Maximum):
            return result

        state = _record_maximum(state, result, {**derivatives, "weight": sets.weight.sum()})
        size = len(result.coefficients)
        hazards = {"hazards": partial_likelihood.tabulate_hazards(sets, size)}
        if "clock" in state:
            times = proportional_hazards.standardize_times(cox_grid.to_times(self.grid, state["times"]), state)
            state = {**state, **cox_pooled.extend_derivatives(sets, result.coefficients, total, times)}
            hazards["timed hazards"] = partial_likelihood.tabulate_hazards(sets, size, times)

        if self._is_robust(state):
            return {**state, **hazards}
        return self._report(design, state, {})

    def _take_newton_step(
        self, design: Design, state: State, derivatives: Sums, *, is_out_of_range: bool
    ) -> State | newton.Maximum:
        """Take a step on the penalized likelihood, or halve the last one if the sums were out of range.

        Raises:
            RunError: the likelihood has no unique maximum.
        """
        names = self._name_coefficients(design)
        if is_out_of_range:
            if state["steps"] > _MIN_STEPS_TO_DIVERGE and not self.ridge and _is_diverging(state):
                raise newton.build_separation_error(state["at"], names)
            derivatives = {**derivatives, "likelihood": np.array(np.nan)}

        if not state["steps"]:  # all coefficients start at zero
            state = {**state, "null likelihood": derivatives["likelihood"]}

        # The ridge penalty is defined on the columns' own scales and weights, whereas the fit is standardized.
        penalties = self.ridge / state["scale"] ** 2 / state["unit"] + list_penalties(state, names)
        with np.errstate(all="ignore"):
            penalized = newton.penalize(derivatives, state["at"], penalties)
        return newton.step(state, penalized, names, may_diverge=not self.ridge)

    def _report(self, design: Design, state: State, residual_sums: Sums) -> Answer:
        """Build the answer, in the columns' own units, from the fit and the sums of the last round, if there was one."""
        names = self._name_coefficients(design)
        inverse_information = state["covariance"]
        covariance = inverse_information / state["unit"]
        if self._is_robust(state):
            covariance = newton.compute_sandwich(inverse_information, residual_sums["meat"])

        notes = {
            "rows": state["rows"].item(),
            "events": state["died"].item(),
            "log_likelihood": state["likelihood"].item(),
            "null_log_likelihood": state["null likelihood"].item(),
        }
        if self._is_by_site:
            notes["concordance"] = cox_by_site.read_concordance(residual_sums)

        remarks = [*design.remarks, *describe_ridge(self.ridge)]
        if self._is_by_site and CLUSTERED in state:
            remarks.append("The concordance counts all pairs of rows, whichever clusters they belong to.")

        # With pooled risk sets, the server has computed the test's derivatives itself, and kept them in the state.
        test_sums = {**state, **residual_sums}
        diagnostics = {}
        if proportional_hazards.SCORE in test_sums:
            diagnostics[proportional_hazards.TABLE] = proportional_hazards.tabulate(
                names, test_sums, state["unit"].item(), is_robust=self._is_robust(state)
            )
        else:
            remarks.append("Proportional hazards are not tested: the events have too few different times.")

        # The strata have no coefficients, so the fit predicts without their levels.
        levels = {name: labels for name, labels in design.levels.items() if name not in self._follow_up.pooled_strata}
        scale = state["scale"]
        estimates = Estimates(names, state["at"] / scale, covariance / np.outer(scale, scale), ratio="hazard_ratio")
        answer = self._build_answer(structs.replace(design, levels=levels), estimates, "cox", notes, remarks)
        return structs.replace(answer, tables={**answer.tables, **diagnostics})


def _record_maximum(state: State, maximum: newton.Maximum, sums: Sums) -> State:
    """Return the state after the fit, given the events' ``weight`` and the ``likelihood`` without its penalty."""

    def undo_unit(likelihood: Array) -> Array:
        # The fit ran on weights divided by the unit, which has scaled and shifted the log-likelihood.
        return np.asarray(state["unit"] * (likelihood - sums["weight"] * np.log(state["unit"])))

    return {
        **state,
        "at": maximum.coefficients,
        "covariance": maximum.covariance,
        "likelihood": undo_unit(sums["likelihood"]),
        "null likelihood": undo_unit(state["null likelihood"]),
    }


def _is_diverging(state: State) -> bool:
    """Return whether the steps have left the range of exp(x b) by rising steadily, not by overshooting once."""
    return bool(np.abs(state["before"]).max() > 0.5 * np.abs(state["at"]).max())
