"""Cox proportional hazards regression, at the exact event times or on a time grid.

Once the factors' levels are settled, the query goes through these phases:

    summary    one round pools the row counts and the covariates' means and standard deviations
    times      without a grid, the parties find the times that have an event (see the module ``event_times``)
    fit        in each round the parties send their sums over each time's risk set, and the server takes a Newton step
               on the partial likelihood (see the module ``partial_likelihood``)
    sandwich   with ``robust``, one last round sums the outer products of the rows' score residuals

The public state of these rounds holds:

    at, before      the coefficients at which the next sums are taken, and those of the last accepted step
    steps           the number of Newton steps so far; ``newton.start`` lists the other entries of the solver
    centre, scale   each covariate's mean and standard deviation; the fit runs on standardized covariates
    unit            the power of two by which the weights are divided
    repeats         whether the weights count as repeated rows
    times, tied     the event times, and which of them need Efron's correction
    merged          present if the output checker merged times of the grid, so that each has enough events
    wide            whether the risk-set sums are sent as limbs (see the module ``wide_sums``)
    rows, died      the numbers of rows and of events, for the answer
    hazards         for the sandwich round, each risk set's hazard and mean covariates; ``covariance`` is the fit's

The sums that concern events are named ``event`` (the values that mean an event, in the summary round), ``died`` (their
total number), ``events`` (their number at each time) and ``of events`` (the sum of their covariates). These names are
sent, so they cannot change.

A time's *risk set* is the rows that have had neither their event nor their censoring before it. A sum of 0/1 flags, such
as ``overflow``, counts the parties that set the flag, and is compared with 0.5 because the aggregation may round.

Reference: Cox, "Regression Models and Life-Tables", Journal of the Royal Statistical Society B 34(2), 1972.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import ClassVar, Final, Literal, NamedTuple, TypeAlias, final

import numpy as np

from hansa.analytics.inference import event_times, events, newton, partial_likelihood, wide_sums
from hansa.analytics.inference.design_matrix import RegressionQuery, describe_errors, flag_weights
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.factors import PREPARATION_ROUNDS, Design
from hansa.analytics.inference.labels import Label
from hansa.analytics.p_values import tabulate_coefficients
from hansa.analytics.query import Answer, State, Sums, get_suppressed, require_columns, require_finite, require_rows
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Steps, Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the pooled sums over each time's risk set. Two consecutive sets differ by the rows that left"
    " between them, so the server can recover the covariates of a row that leaves alone, though not whose they are. Nodes"
    " merge the times of a grid until each has ``min_rows`` events, but fewer rows may be censored between two of them. The parties receive the times that have an event and which of them are tied, each column's"
    " pooled mean and standard deviation, and every step's coefficients. With ``robust`` they also receive each risk"
    " set's hazard and mean covariates, from which they can recover rows as the server can.",
    extends="hansa.analytics.inference.factors",
)

MAX_SUMS: Final = 2**22
"""The maximum number of risk-set sums in a round."""
_MAX_SUM: Final = 2.0**39
_MIN_RISK: Final = 2.0**-20
"""Outside these bounds a secure sum would overflow or lose digits, and the risk-set sums are sent as wide limbs."""
_OTHER_ROUNDS: Final = 4
"""The rounds besides the search for times and the Newton steps: the summary, a repeat with limbs, the sandwich, and
one in which the solver reports that it has not converged."""
_MIN_STEPS_TO_DIVERGE: Final = 3
"""Within this many steps, an overflow counts as an overshoot and not as divergence."""


_Phase: TypeAlias = Literal["summary", "times", "fit", "sandwich"]


class _RowsAtRisk(NamedTuple):
    """A party's rows that belong to at least one risk set.

    Args:
        x: the standardized covariates, shape (rows, coefficients).
        weights: the weights, divided by the state's ``unit``.
        died: whether each row ends in an event.
        bins: for each row, the index of the last event time at which it is at risk.
    """

    x: Array
    weights: Array
    died: Array
    bins: Array


def _get_phase(state: State) -> _Phase:
    """Return the phase of the next round, which shows in the entries that earlier phases added to the state."""
    if "centre" not in state:
        return "summary"
    if "times" not in state:
        return "times"
    if "hazards" not in state:
        return "fit"
    return "sandwich"


@final
@dataclass(frozen=True)
class Cox(RegressionQuery):
    """Cox proportional hazards regression: the log hazard ratios of the pooled fit.

    Rows with a missing value are excluded. Integer weights count as repeated rows, also in Efron's method. With
    fractional weights or ``robust``, tied rows share their mean weight, as in R and lifelines.

    Args:
        columns: the covariates. A column of strings is a factor.
        time: the column with the time to the event or to censoring.
        grid: strictly increasing times. Each time is rounded up to the grid; rows beyond the last are censored. Empty
            for the exact times, which can reveal single rows to the server and need ``min_rows = 1`` in a node's policy.
            Nodes merge neighbouring times until each has ``min_rows`` events.
        event: the column that tells an event from censoring.
        event_value: the value or values of ``event`` that are the event; all others are censored. Not needed for 0/1,
            booleans, or an unambiguous pair such as alive/dead.
        ties: the method for tied event times, ``"efron"`` or ``"breslow"``.
        ridge: the coefficient of the L2 penalty ``|b|**2 / 2`` on the log-likelihood; 0 for none.
        factors: the numeric covariates that are categorical codes.
        levels: for some factors, the levels to use. Otherwise those with at least ``min_rows`` rows are discovered.
        reference: for some factors, the reference level. Otherwise it is the first.
        robust: whether to report sandwich standard errors, which sampling weights need. The parties then learn as much
            about the risk sets as the server, so a node's policy needs ``min_rows = 1``.
    """

    columns: tuple[str, ...]
    time: str
    grid: tuple[float, ...] = ()
    event: str = TARGET
    _: KW_ONLY
    event_value: EventValue = None
    ties: Literal["efron", "breslow"] = "efron"
    ridge: float = 0.0
    factors: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)
    reference: Mapping[str, Label] = field(default_factory=dict, hash=False)
    robust: bool = False

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "died", "level rows"})
    searches: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "grid")
        require_columns(self, self.columns)
        event_times.require_increasing("Cox", self.grid)
        validation.choice("Cox.ties", self.ties, ("efron", "breslow"))
        validation.not_negative("Cox.ridge", self.ridge)
        object.__setattr__(self, "event_value", events.normalize_event("Cox", self.event_value))
        self._normalize_factors()

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + event_times.MAX_ATTEMPTS + _OTHER_ROUNDS + newton.MAX_STEPS

    @property
    def exposes_rows(self) -> bool:
        return not self.grid or self.robust

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.event, self.event_value)]

    def _name_numbers(self) -> Sequence[str]:
        return (self.time, self.event)

    def _read_numbers(self, table: Table) -> Array:
        """Return the time and the event indicator."""
        died = events.read_events(table, self.event, self.event_value)
        events.require_indicator(died, self.event)
        return np.column_stack([table.columns([self.time]), died])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the current phase's sums."""
        n_coefficients = len(self._name_coefficients(design))
        phase = _get_phase(state)
        if phase == "summary":
            shapes: dict[str, tuple[int, ...]] = {
                "rows": (),
                "died": (),
                "moments": (n_coefficients, *wide_sums.MOMENTS_SHAPE),
                "weighted": (2,),
                "event": events.SPELLING_SHAPE,
            }
            if self.grid:
                return {**shapes, "events": (len(self.grid),), "coarse": (2,)}
            return {**shapes, "distinct": ()}
        if phase == "times":
            return {"times": event_times.get_shape(state)}
        if phase == "sandwich":
            return {"meat": (n_coefficients, n_coefficients)}

        n_times = len(state["times"])
        n_tied_times = int(state["tied"].sum())
        sets_shape: tuple[int, ...] = (n_times + n_tied_times, partial_likelihood.count_packed(n_coefficients))
        if state["wide"]:
            sets_shape = (wide_sums.FLOAT_LIMBS, *sets_shape)
        return {
            "overflow": (),
            "weight": (n_times,),
            "events": (n_times,),
            "of events": (n_coefficients,),
            "sets": sets_shape,
        }

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        def find_intervals(table: Table) -> Array:
            mask, _, _ = self._select_rows(table, design)
            time, indicator = self._read_numbers(table).T
            intervals = np.searchsorted(table.round(self.grid, self.time), time)
            is_within_grid = intervals < len(self.grid) if self.grid else True
            return np.where(mask & (indicator == 1) & is_within_grid, intervals, -1)

        supports: list[Support[Table]] = [
            self._declare_rows(design, parameters=len(self._name_coefficients(design))),
            Subset[Table](
                "events",
                lambda table: find_intervals(table) >= 0,
                description="rows with the event",
                is_fixed=True,
                only_at_nodes=True,
            ),
            *self._declare_matrix(design, self.time, outcome_index=0),
        ]
        if self.grid:
            shape = (1, len(self.grid))
            supports.append(Steps("steps", shape, find_intervals, keeps_empty=True, is_fixed=True, only_at_nodes=True))
        return supports

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return this party's sums for the current phase."""
        x, numbers, weights = self._build_matrix(table, design)
        time = numbers[:, 0]
        died = numbers[:, 1] == 1
        grid = table.round(self.grid, self.time)
        if self.grid:
            time, died, time_summary = _round_up_to_grid(time, died, grid)
        else:
            time_summary = {"distinct": np.asarray(len(np.unique(time[died])))}

        phase = _get_phase(state)
        if phase == "summary":
            return {**self._summarize_rows(table, x, weights, died), **time_summary}
        if phase == "times":
            return {"times": event_times.encode_times(time[died], state)}

        if "merged" in state:
            time = _round_up_to_merged(time, state["times"])

        rows = _select_rows_at_risk(x, weights, died, time, state)
        if phase == "fit":
            return _sum_risk_sets(rows, state)
        return _sum_score_products(rows, state)

    def _summarize_rows(self, table: Table, x: Array, weights: Array, died: Array) -> Sums:
        """Return the sums of the summary round that do not concern the times."""
        moments = [wide_sums.encode_moments(column, weights) for column in x.T]
        return {
            "rows": np.asarray(len(x)),
            "died": np.asarray(died.sum()),
            "moments": np.reshape(moments, (-1, *wide_sums.MOMENTS_SHAPE)),
            "weighted": flag_weights(table, weights),
            "event": events.spell_event(table, self.event, self.event_value),
        }

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer, from the pooled sums of the current phase."""
        phase = _get_phase(state)
        if phase == "summary":
            return self._start(design, total)
        if phase == "times":
            decoded = event_times.decode_times(total["times"], state)
            if "times" not in decoded:  # the parties try again with a larger table
                return {**state, **decoded}
            return self._start_fit(state, decoded["times"], decoded["counts"])
        if phase == "fit":
            return self._step(design, state, total)

        robust_covariance = state["covariance"] @ total["meat"] @ state["covariance"]
        return self._report(design, state, robust_covariance)

    def _start(self, design: Design, total: Sums) -> State:
        """Return the state after the summary round: that of the search for event times, or of the first step."""
        rows = np.nan_to_num(total["rows"]).item()
        self._check_summary(total, rows)

        is_merged = False
        times: Array = np.zeros(0)
        counts: Array = np.zeros(0)
        if self.grid:  # a time is its index in the grid, and the summary has already counted the events at each
            is_skipped = get_suppressed(total, "steps", (1, len(self.grid)))[0]
            times, counts = _merge_times(np.rint(total["events"]), is_skipped)
            is_merged = len(times) < int(np.count_nonzero(np.rint(total["events"])))
        if is_merged:
            design = design.add_remarks(
                f"The grid was merged into {len(times)} times with at least min_rows events each, which ties more events."
            )

        design = design.add_remarks(
            *events.describe_event(self.event, self.event_value, total["event"]),
            *self._describe_factors(design),
            *describe_errors(total["weighted"], self.robust),
            *_describe_grid(total),
        )

        moments = wide_sums.decode_moments(total["moments"])
        weighted_parties, fractional_parties = total["weighted"]
        has_integer_weights = weighted_parties > 0.5 and fractional_parties < 0.5
        arrays = {
            "centre": moments.mean,
            "scale": moments.scale,
            "rows": np.rint(rows),
            "died": np.rint(total["died"]),
            "unit": wide_sums.choose_weight_unit(moments.weight[0], rows),
            "repeats": has_integer_weights and not self.robust,
        }
        state = design.to_state({name: np.asarray(value, np.float64) for name, value in arrays.items()})
        if not self.grid:
            return {**state, **event_times.start_search(total["distinct"].item())}
        if is_merged:
            state = {**state, "merged": np.array(1)}
        return self._start_fit(state, times, counts)

    def _check_summary(self, total: Sums, rows: float) -> None:
        """Check that the pooled data have enough rows, a coefficient to fit, and events.

        Raises:
            RunError: they do not.
        """
        n_coefficients = len(total["moments"])
        require_rows(rows, n_coefficients + 1)
        if not n_coefficients:
            raise RunError("Cox: every covariate is a factor with a single level", remedy="add another covariate")

        if not total["died"] > 0.5:  # also true for a suppressed count, which is NaN
            if self.grid:
                raise RunError(
                    "Cox: too few rows have an event within the grid",
                    remedy="check event_value, or extend the grid to later times",
                )
            raise RunError("Cox: too few rows have an event", remedy="check event_value")

    def _start_fit(self, state: State, times: Array, counts: Array) -> State:
        """Return the state of the first Newton step, given the event times and the number of events at each."""
        n_coefficients = len(state["centre"])
        may_be_tied = (counts > 1) | bool(state["repeats"])  # a repeated row ties with itself
        tied = may_be_tied & (self.ties == "efron")
        sums_per_round = (len(times) + tied.sum()) * partial_likelihood.count_packed(n_coefficients)
        if sums_per_round > MAX_SUMS:
            raise RunError(
                f"Cox: {len(times):,} event times and {n_coefficients} coefficients need more than {MAX_SUMS:,} sums per round",
                remedy="set a grid with fewer times",
            )

        axis = {"times": times, "tied": tied.astype(np.uint8), "wide": np.array(0)}
        return {**state, **axis, **newton.start(np.zeros(n_coefficients))}

    def _step(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Take a Newton step. On convergence, return the answer or the state of the sandwich round."""
        sets = _build_risk_sets(state, total)
        overflow = total["overflow"] > 0.5
        smallest_risk = sets.at_risk[-1, 0]  # the sum of w exp(x b) over the last, and so smallest, risk set
        needs_limbs = overflow or smallest_risk < _MIN_RISK
        if needs_limbs and not state["wide"]:
            return {**state, "wide": np.array(1)}  # the round is repeated with limbs

        names = self._name_coefficients(design)
        derivatives = self._differentiate(state, sets, total)
        exceeds_limbs = overflow or smallest_risk < wide_sums.MIN_FLOAT
        if exceeds_limbs:
            derivatives = self._reject_step(state, derivatives, names)

        result = newton.step(state, derivatives, names, may_diverge=not self.ridge)
        if isinstance(result, newton.Maximum):
            return self._finish_fit(design, state, sets, result)
        return result

    def _differentiate(self, state: State, sets: partial_likelihood.RiskSets, total: Sums) -> Sums:
        """Return the penalized log partial likelihood, its gradient and its information at the current coefficients."""
        beta = state["at"]

        # The ridge penalty is defined on the columns' own scales and weights, whereas the fit is standardized.
        penalties = self.ridge / state["scale"] ** 2 / state["unit"]
        with np.errstate(all="ignore"):
            derivatives = partial_likelihood.differentiate(sets, total["of events"], beta)
            return newton.penalize(derivatives, beta, penalties)

    def _reject_step(self, state: State, derivatives: Sums, names: Sequence[str]) -> Sums:
        """Handle sums that even limbs cannot hold: return a likelihood of NaN, at which the solver halves its last step.

        Raises:
            RunError: the coefficients have not overshot, but diverge.
        """
        if state["steps"] > _MIN_STEPS_TO_DIVERGE and not self.ridge and _is_diverging(state):
            raise newton.build_separation_error(state["at"], names)
        return {**derivatives, "likelihood": np.array(np.nan)}

    def _finish_fit(
        self, design: Design, state: State, sets: partial_likelihood.RiskSets, result: newton.Maximum
    ) -> State | Answer:
        """Return the answer for a converged fit or, with ``robust``, the state of the sandwich round."""
        # The fit ran on weights divided by the unit, which has scaled and shifted the log-likelihood.
        likelihood = state["unit"] * (result.likelihood - sets.weight.sum() * np.log(state["unit"]))
        state = {**state, "at": result.coefficients, "likelihood": np.asarray(likelihood)}
        if not self.robust:
            return self._report(design, state, result.covariance / state["unit"])

        hazards = partial_likelihood.tabulate_hazards(sets, len(result.coefficients))
        return {**state, "covariance": result.covariance, "hazards": hazards}

    def _report(self, design: Design, state: State, covariance: Array) -> Answer:
        """Build the answer, in the columns' own units."""
        beta = state["at"] / state["scale"]
        errors = np.sqrt(np.diag(covariance)) / state["scale"]
        with np.errstate(over="ignore"):
            columns = {**tabulate_coefficients(beta, errors, math.inf), "hazard_ratio": np.exp(beta).tolist()}

        notes = {
            "rows": state["rows"].item(),
            "events": state["died"].item(),
            "log_likelihood": state["likelihood"].item(),
        }
        return Answer.of(self._name_coefficients(design), columns, notes, remarks=design.remarks)


def _round_up_to_grid(time: Array, died: Array, grid: Array) -> tuple[Array, Array, Sums]:
    """Replace each time by its index in the grid, and censor the events after the grid's end.

    Returns:
        The new times, the new event indicators, and the sums for the summary round.
    """
    indices = np.searchsorted(grid, time)
    is_within = indices < len(grid)
    has_rounded_times = (grid[indices[is_within]] != time[is_within]).any()
    has_late_events = (died & ~is_within).any()

    died = died & is_within
    summary = {
        "events": np.bincount(indices[died], minlength=len(grid)),
        "coarse": np.array([has_rounded_times, has_late_events]),
    }
    return indices.astype(np.float64), died, summary


def _merge_times(events: Array, is_skipped: Array) -> tuple[Array, Array]:
    """Return the indices of the grid's times that have events, and their counts, after merging each skipped time into the next.

    Skipped times at the end are merged with the last remaining one, which moves to the last event.
    """
    has_events = events > 0
    times = np.flatnonzero(has_events & ~is_skipped)
    times = np.append(times[:-1], np.flatnonzero(has_events)[-1])
    return times.astype(np.float64), np.diff(events.cumsum()[times], prepend=0)


def _round_up_to_merged(time: Array, merged: Array) -> Array:
    """Round indices of the grid up to the merged times. One after the last stays as it is."""
    following = np.searchsorted(merged, time)
    return np.where(following < len(merged), merged[following.clip(max=len(merged) - 1)], time)


def _describe_grid(total: Sums) -> list[str]:
    """Return the remarks on what the grid has changed, if there is one."""
    parties_with_rounded_times, parties_with_late_events = total.get("coarse", (0, 0))
    remarks = []
    if parties_with_rounded_times > 0.5:
        remarks.append(
            "The grid has tied the times, which biases the hazard ratios; use a finer grid, or none for the exact times."
        )
    if parties_with_late_events > 0.5:
        remarks.append("Events after the end of the grid count as censored.")
    return remarks


def _build_risk_sets(state: State, total: Sums) -> partial_likelihood.RiskSets:
    """Build the risk sets from the pooled results of :func:`_sum_risk_sets`."""
    times = len(state["times"])
    is_tied = state["tied"] > 0
    packed = wide_sums.join_floats(total["sets"]) if state["wide"] else total["sets"]

    # The rows at risk at a time are those that leave at it or later.
    leaving = packed[:times]
    at_risk = leaving[::-1].cumsum(axis=0)[::-1]
    tied_sums = np.zeros_like(leaving)
    tied_sums[is_tied] = packed[times:]

    event_counts = total["weight"] * state["unit"] if state["repeats"] else total["events"]
    ties = np.where(is_tied, np.rint(event_counts), 1.0)
    return partial_likelihood.RiskSets(at_risk=at_risk, tied=tied_sums, weight=total["weight"], ties=ties)


def _is_diverging(state: State) -> bool:
    """Return whether the steps have left the range of exp(x b) by rising steadily, not by overshooting once."""
    return bool(np.abs(state["before"]).max() > 0.5 * np.abs(state["at"]).max())


def _select_rows_at_risk(x: Array, weights: Array, died: Array, time: Array, state: State) -> _RowsAtRisk:
    """Standardize a party's rows, and drop those that leave before the first event time."""
    x = (x - state["centre"]) / state["scale"]
    weights = weights / state["unit"]

    bins = np.searchsorted(state["times"], time, side="right") - 1
    at_risk = bins >= 0
    return _RowsAtRisk(x=x[at_risk], weights=weights[at_risk], died=died[at_risk], bins=bins[at_risk])


def _sum_score_products(rows: _RowsAtRisk, state: State) -> Sums:
    """Return the sandwich round's sum of the outer products of the score residuals, the estimator's "meat"."""
    residuals = partial_likelihood.compute_score_residuals(rows.x, state["at"], rows.bins, rows.died, state["hazards"])
    scores = rows.weights[:, None] * residuals
    return {"meat": scores.T @ scores}


def _sum_risk_sets(rows: _RowsAtRisk, state: State) -> Sums:
    """Return a party's sums for a Newton round.

    Returns:
        overflow: whether ``sets`` was too large to send, and is zero instead.
        weight, events: the weight and the number of the events at each event time.
        of events: the weighted sum of the covariates of all rows with an event.
        sets: the packed sums over the rows that leave at each event time, followed by those over the events at each
            tied time.
    """
    x, weights, died, bins = rows
    times = len(state["times"])
    with np.errstate(all="ignore"):
        risk = weights * np.exp(x @ state["at"])
        event_sums = partial_likelihood.pack_sums(x[died], risk[died], bins[died], times)
        leaving_sums = partial_likelihood.pack_sums(x, risk, bins, times)
        sets = np.vstack([leaving_sums, event_sums[state["tied"] > 0]])

    limit = wide_sums.MAX_FLOAT if state["wide"] else _MAX_SUM
    overflow = not (np.abs(sets) < limit).all()
    if overflow:
        sets = np.zeros_like(sets)

    return {
        "overflow": np.asarray(overflow),
        "weight": np.bincount(bins[died], weights[died], times),
        "events": np.bincount(bins[died], minlength=times),
        "of events": weights[died] @ x[died],
        "sets": wide_sums.split_floats(sets) if state["wide"] else sets,
    }
