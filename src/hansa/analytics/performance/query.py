"""The performance of predictions against the observed outcome: discrimination, overall error and calibration.

The first round pools the moments of the outcome, the prediction and their difference. Three computations then share the
remaining rounds, and each leaves the public state when it has ended: the calibration table (:mod:`.bands`), the calibration
intercept and slope (:mod:`.calibration_fit`), and the ranks for the AUC (:mod:`hansa.analytics.ranks.search`).

Reference: Steyerberg et al., "Assessing the Performance of Prediction Models", Epidemiology 21(1), 2010.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import Annotated, ClassVar, Final, Literal, NamedTuple, final

import numpy as np

from hansa.analytics.disclosure.declarations import declare_products
from hansa.analytics.disclosure.flags import FlagPairs, has_small_count
from hansa.analytics.inference import events, newton
from hansa.analytics.inference.events import EventValue
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.performance import bands, calibration_fit
from hansa.analytics.query import (
    REPEATED_PEOPLE,
    Answer,
    State,
    Sums,
    get_min_rows,
    get_suppressed,
    get_weights,
    list_weight_remarks,
    require_rows,
)
from hansa.analytics.ranks import search
from hansa.analytics.ranks.statistics import AUC, compute_auc, format_bound
from hansa.analytics.row_selection import RowFilter, RowSelection, describe_missing
from hansa.analytics.table import TARGET, Label, Table
from hansa.analytics.wide_sums import MOMENTS_SHAPE, choose_weight_unit, decode_moments, encode_moments
from hansa.config.families import R_SPELLINGS, normalize_family
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server also sees the pooled moments of the outcome and the prediction, their sums by band, and the"
    " log-likelihood, gradient and Hessian of two calibration models. The parties receive what the answer holds.",
    extends="hansa.analytics.ranks.search",
)

_MAX_BANDS: Final = 100
_MIN_LOCAL_ROWS: Final = 20
"""As in a regression, a party whose sums are visible needs 10 rows for each of the calibration line's coefficients."""
_RESULTS: Final = ("small cell", "summary", "event", "auc", "correlation", "band edges", "band table", REPEATED_PEOPLE)
"""The entries of the state that are kept for the answer."""
_VALID_VALUES: Final = {
    "logistic": ("0 or 1", "between 0 and 1"),
    "poisson": ("finite and at least 0", "finite and at least 0"),
    "linear": ("finite", "finite"),
}


class _Summary(NamedTuple):
    """The result of the first round. The sums of squares are about the means, and ``rows`` is the total weight."""

    rows: float
    mean_outcome: float
    mean_prediction: float
    mean_error: float
    mean_absolute_error: float
    outcome_squares: float
    prediction_squares: float
    error_squares: float
    has_certain_predictions: float
    is_weighted: float
    weight_unit: float

    @property
    def mean_squared_error(self) -> float:
        return self.error_squares / self.rows + self.mean_error**2


@final
@dataclass(frozen=True)
class Performance(Groupable, Weightable):
    """How well a column of predictions matches the outcome, on the pooled rows that have both.

    For probabilities, the answer has the AUC with DeLong's standard error, the Brier score, the ratio of observed to expected
    events, and the calibration intercept and slope. For other outcomes, the RMSE, the MAE and R² replace the first two. The table
    ``calibration`` compares the mean prediction with the mean outcome in bands of the prediction.

    With ``min_rows > 1`` the AUC treats the predictions within small bins as tied, and a remark bounds the error. It then needs
    secure aggregation. Weights count as frequencies.

    Args:
        prediction: the column of predicted probabilities or means.
        target: the outcome column.
        family: ``"logistic"`` for a binary outcome, ``"linear"`` for a continuous one, or ``"poisson"`` for counts.
        event_value: the value or values of a binary outcome that count as 1, as in :class:`Regression`.
        bands: the number of bands in the calibration table, or the increasing edges between them. Bands of probabilities are
            equally wide, and others hold roughly equal numbers of rows.
    """

    prediction: str
    target: str = TARGET
    _: KW_ONLY
    family: Annotated[Literal["logistic", "linear", "poisson"], R_SPELLINGS] = "logistic"
    event_value: EventValue = None
    bands: int | tuple[float, ...] = 5

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "certain rows", "band rows"})
    supports_weights: ClassVar[bool] = True
    tests: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        normalize_family(self, ("logistic", "linear", "poisson"))
        if self.event_value is not None and not self._is_logistic:
            raise ConfigError(f"Performance: event_value needs family='logistic', not {self.family!r}")

        object.__setattr__(self, "event_value", events.normalize_event("Performance", self.event_value))
        self._require_valid_bands()

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.by, self.target, self.prediction))

    def _require_valid_bands(self) -> None:
        count = self.bands if isinstance(self.bands, int) else len(self.bands) + 1
        if not 1 <= count <= _MAX_BANDS:
            raise ConfigError(f"Performance: bands must give 1 to {_MAX_BANDS} bands, not {count}")
        if isinstance(self.bands, int):
            return

        low, high = (0.0, 1.0) if self._is_logistic else (-math.inf, math.inf)
        edges = np.array([low, *self.bands, high])
        if not (edges[:-1] < edges[1:]).all():
            raise ConfigError(
                f"Performance: the edges in bands must increase, and lie strictly between {low:g} and {high:g},"
                f" unlike {self.bands}"
            )

    @property
    def _is_logistic(self) -> bool:
        return self.family == "logistic"

    @property
    def searches(self) -> bool:  # type: ignore[override]
        """Whether the query searches for ranks, which only the AUC needs."""
        return self._is_logistic

    @property
    def fewest(self) -> int:
        return _MIN_LOCAL_ROWS

    @property
    def rounds(self) -> int:
        return 2 + max(newton.MAX_STEPS, search.MAX_ROUNDS)

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return events.list_event_labels(self.target, self.event_value)

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([RowFilter(describe_missing([self.target, self.prediction]), self._find_complete_rows)])

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        if "summary" not in state:
            return {
                "rows": (),
                "certain rows": (),
                "weighted": (),
                "invalid": (2,),
                "moments": (4, *MOMENTS_SHAPE),
                "event": events.SPELLING_SHAPE,
            }

        shapes = dict(calibration_fit.list_shapes(state))
        if bands.is_running(state):
            shapes |= bands.list_shapes(state, self._is_logistic)
            shapes["products"] = ()
        if search.is_running(state):
            shapes |= search.list_shapes(state, groups=2)
        return shapes

    def supports(self, state: State) -> Sequence[Support[Table]]:
        supports: list[Support[Table]] = [
            Subset("rows", self._find_complete_rows, parameters=2, min_local_rows=self.fewest, is_fixed=True),
            *declare_products([self.target, self.prediction], self._read_pairs, design=slice(1, None)),
        ]
        if bands.is_running(state):
            supports += bands.declare(state, self._is_logistic, self._read_pairs)
        if search.is_running(state):
            supports.append(search.declare_counts())
        if REPEATED_PEOPLE in state:
            summary = _Summary(*state["summary"].tolist())
            means = np.array([summary.mean_outcome, summary.mean_prediction])
            supports.append(FlagPairs("flag pairs", means, self._read_pairs, is_fixed=True))
        return supports

    def _read_pairs(self, table: Table) -> Array:
        """Return each row's outcome and prediction, shape (rows, 2); NaN for both if it lacks either, or has no weight."""
        return table.remember("pairs", self, lambda: self._build_pairs(table)).copy()

    def _build_pairs(self, table: Table) -> Array:
        if self._is_logistic:
            outcomes = events.read_events(table, self.target, self.event_value)
        else:
            outcomes = table.columns([self.target])[:, 0]

        pairs = np.column_stack([outcomes, table.columns([self.prediction])[:, 0]])
        for column, is_valid in zip(pairs.T, self._find_valid_values(pairs).T, strict=True):
            column[:] = table.drop_rare_errors(column, is_valid)

        pairs[np.isnan(pairs).any(axis=1) | (get_weights(table) == 0)] = np.nan
        return pairs

    def _find_complete_rows(self, table: Table) -> Array:
        is_complete: Array = ~np.isnan(self._read_pairs(table)[:, 0])
        return is_complete

    def sums(self, table: Table, state: State) -> Sums:
        pairs = self._read_pairs(table)
        is_used = ~np.isnan(pairs[:, 0])
        weights = get_weights(table)[is_used]
        pairs = pairs.compress(is_used, axis=0)
        if "summary" not in state:
            return self._summarize(table, pairs, weights)

        outcomes, predictions = pairs.T
        summary = _Summary(*state["summary"].tolist())
        scaled_weights = weights / summary.weight_unit
        sums = dict(calibration_fit.compute_sums(state, self._is_logistic, outcomes, predictions, scaled_weights))
        if bands.is_running(state):
            sums |= bands.compute_sums(state, self._is_logistic, outcomes, predictions, weights)
            sums["products"] = self._sum_products(summary, outcomes, predictions, weights)
        if search.is_running(state):
            sums |= search.count_rows(state, predictions[:, None], outcomes.astype(np.int64), 2, weights)
        return sums

    def _summarize(self, table: Table, pairs: Array, weights: Array) -> Sums:
        """Return the sums of the first round, given the outcomes, predictions and weights of the rows that are used."""
        # The server ends the query for invalid values, so that the error does not name the party.
        is_invalid = np.asarray(~self._find_valid_values(pairs).all(axis=0))
        outcomes, predictions = np.zeros_like(pairs).T if is_invalid.any() else pairs.T

        errors = outcomes - predictions
        variables = (outcomes, predictions, errors, np.abs(errors))
        return {
            "rows": np.asarray(len(pairs)),
            "certain rows": np.asarray(self._count_certain_predictions(predictions)),
            "weighted": np.asarray(table.weights is not None),
            "invalid": is_invalid,
            "moments": np.array([encode_moments(values, weights) for values in variables]),
            "event": self._spell_event(table),
        }

    def _sum_products(self, summary: _Summary, outcomes: Array, predictions: Array, weights: Array) -> Array:
        """Return this party's term of the correlation, from which the slope of a linear calibration follows."""
        norm = math.sqrt(summary.outcome_squares * summary.prediction_squares)
        if self.family != "linear" or not norm:
            return np.zeros(())

        products = (outcomes - summary.mean_outcome) * (predictions - summary.mean_prediction)
        return np.asarray(weights @ products / norm)

    def _find_valid_values(self, pairs: Array) -> Array:
        """Return the mask of the outcomes and predictions that the family allows."""
        is_valid = np.isfinite(pairs)
        if self.family != "linear":
            is_valid &= pairs >= 0
        if self._is_logistic:
            is_valid[:, 0] &= np.isin(pairs[:, 0], (0, 1))
            is_valid[:, 1] &= pairs[:, 1] <= 1
        return np.asarray(is_valid)

    def _count_certain_predictions(self, predictions: Array) -> int:
        """Count the predictions whose link is infinite."""
        if self.family == "linear":
            return 0
        return int(np.isin(predictions, (0, 1) if self._is_logistic else (0,)).sum())

    def _spell_event(self, table: Table) -> Array:
        if self._is_logistic:
            return events.spell_event(table, self.target, self.event_value)
        return np.zeros(events.SPELLING_SHAPE)

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if "summary" not in state:
            return self._start_computations(total)

        next_state = {name: state[name] for name in _RESULTS if name in state}
        next_state |= calibration_fit.advance(state, total)
        if bands.is_running(state):
            next_state["band table"] = bands.pool(total, self._is_logistic)
            next_state["correlation"] = total["products"]
        if search.is_running(state):
            next_state |= _advance_auc(state, total)

        if search.is_running(next_state) or calibration_fit.list_running(next_state):
            return next_state
        return self._build_answer(next_state)

    def _start_computations(self, total: Sums) -> State:
        """Check the first round's sums, and return their summary with the first state of the three computations."""
        self._require_valid_values(total["invalid"])
        rows = np.nan_to_num(total["rows"]).item()
        require_rows(rows)

        moments = decode_moments(total["moments"])
        weight = float(moments.weight[0])
        mean_outcome, mean_prediction, mean_error, mean_absolute_error = moments.mean.tolist()
        outcome_squares, prediction_squares, error_squares, _ = moments.squares.tolist()
        summary = _Summary(
            rows=weight,
            mean_outcome=mean_outcome,
            mean_prediction=mean_prediction,
            mean_error=mean_error,
            mean_absolute_error=mean_absolute_error,
            outcome_squares=outcome_squares,
            prediction_squares=prediction_squares,
            error_squares=error_squares,
            has_certain_predictions=float(total["certain rows"] > 0),
            is_weighted=float(total["weighted"] > 0.5),
            weight_unit=choose_weight_unit(weight, rows),
        )

        if isinstance(self.bands, int):
            deviation = math.sqrt(summary.prediction_squares / weight)
            edges = bands.choose_edges(self.family, self.bands, summary.mean_prediction, deviation)
        else:
            edges = np.array(self.bands, np.float64)

        state = {"summary": np.array(summary), "event": total["event"], "band edges": edges}
        if self._is_logistic:
            state |= search.start(columns=1, weight_unit=summary.weight_unit if summary.is_weighted else None)
            if REPEATED_PEOPLE in total:
                state[REPEATED_PEOPLE] = np.ones(())

        has_one_outcome = not outcome_squares if self._is_logistic else not mean_outcome
        if self.family != "linear" and not has_one_outcome:
            state |= calibration_fit.start(self._is_logistic, summary.mean_outcome, summary.mean_prediction)
        return state

    def _require_valid_values(self, invalid_parties: Array) -> None:
        """Raise ``RunError`` if some party has flagged its outcomes or its predictions."""
        remedies = ["check the column, and family"] * 2
        if self._is_logistic:
            remedies[0] = "set event_value to the code or codes of the event, or set family"

        columns = (self.target, self.prediction)
        requirements = _VALID_VALUES[self.family]
        for name, parties, requirement, remedy in zip(columns, invalid_parties, requirements, remedies, strict=True):
            if parties > 0.5:
                raise RunError(
                    f"with family={self.family!r} the values of '{name}' must be {requirement}, but {parties:.0f} of the"
                    " sites have others",
                    remedy=remedy,
                )

    def _build_answer(self, state: State) -> Answer:
        summary = _Summary(*state["summary"].tolist())
        remarks = events.describe_event(self.target, self.event_value, state["event"])
        remarks += list_weight_remarks(bool(summary.is_weighted))

        if self._is_logistic:
            auc = AUC(*state["auc"].tolist())
            measures = _measure_probabilities(summary, auc)
            if auc.max_error:
                remarks.append(
                    "The AUC and its standard error treat the predictions within small bins as tied. The AUC is within"
                    f" {format_bound(auc.max_error)} of the exact one."
                )
        else:
            measures = _measure_errors(summary)
        measures |= self._measure_calibration(summary, state)

        if summary.has_certain_predictions:
            remarks.append(
                "Some predictions are at an end of their range, so the calibration intercept and slope move them inwards"
                f" by {calibration_fit.EPSILON:.0e}."
            )
        remarks += self._describe_undefined(summary, measures)
        if "small cell" in state:
            measures |= dict.fromkeys(("auc", "auc_standard_error", "brier", "calibration_slope"), math.nan)
            remarks.append(
                "The predictions have two values, so the measures that give a count below min_rows are hidden."
            )

        columns = {name: [value] for name, value in measures.items()}
        tables = {"calibration": bands.tabulate(state, self._is_logistic)}
        return Answer.of([self.prediction], columns, remarks=remarks, kind="performance", tables=tables)

    def _measure_calibration(self, summary: _Summary, state: State) -> dict[str, float]:
        if self.family == "linear":
            deviation_ratio = math.sqrt(_divide(summary.outcome_squares, summary.prediction_squares))
            slope = float(state["correlation"]) * deviation_ratio
            return {"calibration_intercept": summary.mean_error, "calibration_slope": slope}

        return {
            "observed/expected": _divide(summary.mean_outcome, summary.mean_prediction),
            "calibration_intercept": calibration_fit.get_estimate(state, "intercept"),
            "calibration_slope": calibration_fit.get_estimate(state, "slope"),
        }

    def _describe_undefined(self, summary: _Summary, measures: Mapping[str, float]) -> list[str]:
        """Return the remark that says why some measures have no value; none if all have one."""
        undefined = [name for name, value in measures.items() if math.isnan(value)]
        if not undefined:
            return []

        if not summary.outcome_squares:
            reason = f"{self.target} is the same in every row"
        elif not summary.prediction_squares:
            reason = f"{self.prediction} is the same in every row"
        else:
            reason = (
                "the predictions separate the outcomes, so that a fit does not converge, or an outcome occurs only once"
            )
        return [f"There is no estimate of {', '.join(undefined)}, because {reason}."]


def _advance_auc(state: State, total: Sums) -> State:
    """Return the next state of the search, or the AUC once it has ended."""
    (bins,) = search.read_histograms(state, total)
    edges = bins.refine("between groups", get_min_rows(total))
    if next_state := search.advance(state, [edges]):
        return next_state

    # The AUC of a prediction with two values is the mean of its sensitivity and specificity, and so gives their counts.
    result = {"auc": np.array(compute_auc(bins))}
    has_few_people = get_suppressed(total, "flag pairs", ()).any()
    if np.count_nonzero(bins.rows) == 2 and (has_few_people or has_small_count(bins.counts, get_min_rows(total))):
        result["small cell"] = np.ones(())
    return result


def _measure_probabilities(summary: _Summary, auc: AUC) -> dict[str, float]:
    n_events = summary.rows * summary.mean_outcome
    return {
        "rows": summary.rows,
        "events": n_events if summary.is_weighted else round(n_events),
        "auc": auc.value,
        "auc_standard_error": auc.standard_error,
        "brier": summary.mean_squared_error,
    }


def _measure_errors(summary: _Summary) -> dict[str, float]:
    return {
        "rows": summary.rows,
        "rmse": math.sqrt(summary.mean_squared_error),
        "mae": summary.mean_absolute_error,
        "r_squared": 1 - _divide(summary.rows * summary.mean_squared_error, summary.outcome_squares),
    }


def _divide(numerator: float, denominator: float) -> float:
    return numerator / denominator if denominator else math.nan
