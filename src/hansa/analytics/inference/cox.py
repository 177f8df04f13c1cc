"""Cox proportional hazards regression, at the exact event times or on a time grid.

The first rounds pool the covariates' means and standard deviations, and the times that have an event. In each later
round the parties send their sums over each time's risk set, and the server takes a Newton step on the partial
likelihood (:mod:`hansa.analytics.inference.partial_likelihood`).

Reference: Cox, "Regression Models and Life-Tables", Journal of the Royal Statistical Society B 34(2), 1972.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import ClassVar, Final, Literal, final

import numpy as np

from hansa.analytics.inference import event_times, events, newton, partial_likelihood, wide_sums
from hansa.analytics.inference.design_matrix import RegressionQuery, describe_errors, flag_weights
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.factors import PREPARATION_ROUNDS, Design
from hansa.analytics.inference.labels import Label
from hansa.analytics.p_values import tabulate_coefficients
from hansa.analytics.query import Answer, State, Sums, require_columns, require_finite, require_rows
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the pooled sums over each time's risk set. Two consecutive sets differ by the rows that left"
    " between them, so with exact times or a fine grid the server can recover single rows' times and covariates, though"
    " not whose they are. The parties receive the times that have an event and which of them are tied, each column's"
    " pooled mean and standard deviation, and every step's coefficients. With ``robust`` they also receive each risk"
    " set's hazard and mean covariates, from which they can recover rows as the server can.",
    extends="hansa.analytics.inference.factors",
)

MAX_SUMS: Final = 2**22
"""The maximum number of risk-set sums in a round."""
_MAX_SUM: Final = 2.0**39
_MIN_RISK: Final = 2.0**-20
"""Outside these bounds a secure sum would overflow or lose digits, and the risk-set sums are sent as wide limbs."""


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
        return PREPARATION_ROUNDS + event_times.MAX_ATTEMPTS + 4 + newton.MAX_STEPS

    @property
    def exposes_rows(self) -> bool:
        return not self.grid or self.robust

    def _read_numbers(self, table: Table) -> Array:
        """Return the time and the event indicator."""
        died = events.read_events(table, self.event, self.event_value)
        events.require_indicator(died, self.event)
        return np.column_stack([table.columns([self.time]), died])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self._name_coefficients(design))
        if "centre" not in state:
            return {
                "rows": (),
                "died": (),
                "moments": (size, *wide_sums.MOMENTS_SHAPE),
                "weighted": (2,),
                "event": events.SPELLING_SHAPE,
                **({"events": (len(self.grid),), "coarse": (2,)} if self.grid else {"distinct": ()}),
            }
        if "times" not in state:
            return {"times": event_times.get_shape(state)}
        if "hazards" in state:
            return {"meat": (size, size)}

        times = len(state["times"])
        sets = (times + int(state["tied"].sum()), partial_likelihood.count_packed(size))
        sets_shape = (wide_sums.FLOAT_LIMBS, *sets) if state["wide"] else sets
        return {"overflow": (), "weight": (times,), "events": (times,), "of events": (size,), "sets": sets_shape}

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        x, numbers, weights = self._build_matrix(table, design)
        time = numbers[:, 0]
        died = numbers[:, 1] == 1
        grid = table.round(self.grid, self.time)
        if self.grid:  # from here on, a time is its index in the grid
            cells = np.searchsorted(grid, time)
            within = cells < len(grid)
            coarse = [(grid[cells[within]] != time[within]).any(), (died & ~within).any()]
            time = cells.astype(np.float64)
            died = died & within
            axis: Sums = {"events": np.bincount(cells[died], minlength=len(grid)), "coarse": np.array(coarse)}
        else:
            axis = {"distinct": np.asarray(len(np.unique(time[died])))}

        if "centre" not in state:
            moments = [wide_sums.encode_moments(column, weights) for column in x.T]
            return {
                "rows": np.asarray(len(x)),
                "died": np.asarray(died.sum()),
                "moments": np.reshape(moments, (-1, *wide_sums.MOMENTS_SHAPE)),
                "weighted": flag_weights(table, weights),
                "event": events.spell_event(table, self.event, self.event_value),
                **axis,
            }

        if "times" not in state:
            return {"times": event_times.encode_times(time[died], state)}

        bins = np.searchsorted(state["times"], time, side="right") - 1  # the last event time at which a row is at risk
        x = (x - state["centre"]) / state["scale"]
        weights = weights / state["unit"]
        at_risk = bins >= 0
        x = x[at_risk]
        weights = weights[at_risk]
        died = died[at_risk]
        bins = bins[at_risk]
        if "hazards" not in state:
            return _sum_risk_sets(x, weights, died, bins, state)

        scores = weights[:, None] * partial_likelihood.compute_score_residuals(
            x, state["at"], bins, died, state["hazards"]
        )
        return {"meat": scores.T @ scores}

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        if "centre" not in state:
            return self._start(design, total)

        if "times" not in state:
            decoded = event_times.decode_times(total["times"], state)
            if "times" not in decoded:
                return {**state, **decoded}
            return self._start_fit(state, decoded["times"], decoded["counts"])

        if "hazards" in state:
            return self._report(design, state, state["covariance"] @ total["meat"] @ state["covariance"])
        return self._step(design, state, total)

    def _start(self, design: Design, total: Sums) -> State:
        rows = np.nan_to_num(total["rows"]).item()
        size = len(total["moments"])
        require_rows(rows, size + 1)
        if not size:
            raise RunError("Cox: every covariate is a factor with a single level", remedy="add another covariate")
        if not total["died"] > 0.5:
            raise RunError(
                f"Cox: too few rows have an event{' within the grid' * bool(self.grid)}",
                remedy=f"check event_value{', or extend the grid to later times' * bool(self.grid)}",
            )

        grid_remarks = (
            "The grid has tied the times, which biases the hazard ratios; use a finer grid, or none for the exact times.",
            "Events after the end of the grid count as censored.",
        )
        design = design.add_remarks(
            *events.describe_event(self.event, self.event_value, total["event"]),
            *self._describe_factors(design),
            *describe_errors(total["weighted"], self.robust),
            *(text for text, flag in zip(grid_remarks, total.get("coarse", (0, 0)), strict=True) if flag > 0.5),
        )
        moments = wide_sums.decode_moments(total["moments"])
        arrays = {
            "centre": moments.mean,
            "scale": moments.scale,
            "rows": np.rint(rows),
            "died": np.rint(total["died"]),
            "unit": wide_sums.choose_weight_unit(moments.weight[0], rows),
            "repeats": total["weighted"][0] > 0.5 > total["weighted"][1] and not self.robust,
        }
        state = design.to_state({name: np.asarray(value, np.float64) for name, value in arrays.items()})
        if not self.grid:
            return {**state, **event_times.start_search(total["distinct"].item())}

        counts = np.rint(total["events"])
        return self._start_fit(state, np.flatnonzero(counts).astype(np.float64), counts[counts > 0])

    def _start_fit(self, state: State, times: Array, counts: Array) -> State:
        size = len(state["centre"])
        tied = ((counts > 1) | bool(state["repeats"])) & (self.ties == "efron")
        if (len(times) + tied.sum()) * partial_likelihood.count_packed(size) > MAX_SUMS:
            raise RunError(
                f"Cox: {len(times):,} event times and {size} coefficients need more than {MAX_SUMS:,} sums per round",
                remedy="set a grid with fewer times",
            )

        axis = {"times": times, "tied": tied.astype(np.uint8), "wide": np.array(0)}
        return {**state, **axis, **newton.start(np.zeros(size))}

    def _step(self, design: Design, state: State, total: Sums) -> State | Answer:
        times = len(state["times"])
        tied = state["tied"] > 0
        beta = state["at"]
        packed = wide_sums.join_floats(total["sets"]) if state["wide"] else total["sets"]
        at_risk = packed[:times][::-1].cumsum(axis=0)[::-1]
        of_ties = np.zeros_like(packed[:times])
        of_ties[tied] = packed[times:]
        overflow = total["overflow"] > 0.5
        if not state["wide"] and (overflow or at_risk[-1, 0] < _MIN_RISK):
            return {**state, "wide": np.array(1)}

        ties = np.rint(total["weight"] * state["unit"] if state["repeats"] else total["events"])
        sets = partial_likelihood.RiskSets(at_risk, of_ties, total["weight"], np.where(tied, ties, 1.0))
        names = self._name_coefficients(design)
        penalties = self.ridge / state["scale"] ** 2 / state["unit"]
        with np.errstate(all="ignore"):
            sums = newton.penalize(partial_likelihood.differentiate(sets, total["of events"], beta), beta, penalties)

        if overflow or at_risk[-1, 0] < wide_sums.MIN_FLOAT:
            if state["steps"] > 3 and not self.ridge and _is_diverging(state):
                raise newton.build_separation_error(beta, names)
            sums = {**sums, "likelihood": np.array(np.nan)}

        result = newton.step(state, sums, names, may_diverge=not self.ridge)
        if not isinstance(result, newton.Maximum):
            return result

        likelihood = state["unit"] * (result.likelihood - total["weight"].sum() * np.log(state["unit"]))
        state = {**state, "at": result.coefficients, "likelihood": np.asarray(likelihood)}
        if not self.robust:
            return self._report(design, state, result.covariance / state["unit"])

        hazards = partial_likelihood.tabulate_hazards(sets, len(beta))
        return {**state, "covariance": result.covariance, "hazards": hazards}

    def _report(self, design: Design, state: State, covariance: Array) -> Answer:
        """Build the answer, in the columns' own units."""
        beta = state["at"] / state["scale"]
        errors = np.sqrt(np.diag(covariance)) / state["scale"]
        with np.errstate(over="ignore"):
            columns = {**tabulate_coefficients(beta, errors, math.inf), "hazard_ratio": np.exp(beta).tolist()}

        notes = {"rows": state["rows"].item(), "events": state["died"].item()}
        notes["log_likelihood"] = state["likelihood"].item()
        return Answer.of(self._name_coefficients(design), columns, notes, remarks=design.remarks)


def _is_diverging(state: State) -> bool:
    """Return whether the steps have left the range of exp(x b) by rising steadily, not by overshooting once."""
    return bool(np.abs(state["before"]).max() > 0.5 * np.abs(state["at"]).max())


def _sum_risk_sets(x: Array, weights: Array, died: Array, bins: Array, state: State) -> Sums:
    """Return a Newton round's sums: per event time, those over the rows that leave at it, and over its tied events."""
    times = len(state["times"])
    with np.errstate(all="ignore"):
        risk = weights * np.exp(x @ state["at"])
        of_ties = partial_likelihood.pack_sums(x[died], risk[died], bins[died], times)[state["tied"] > 0]
        sets = np.vstack([partial_likelihood.pack_sums(x, risk, bins, times), of_ties])

    overflow = not (np.abs(sets) < (wide_sums.MAX_FLOAT if state["wide"] else _MAX_SUM)).all()
    sets = np.zeros_like(sets) if overflow else sets

    return {
        "overflow": np.asarray(overflow),
        "weight": np.bincount(bins[died], weights[died], times),
        "events": np.bincount(bins[died], minlength=times),
        "of events": weights[died] @ x[died],
        "sets": wide_sums.split_floats(sets) if state["wide"] else sets,
    }
