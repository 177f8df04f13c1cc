"""Covariate balance between two arms, before and after weighting.

A covariate's standardized mean difference (SMD) is

    (m_treated - m_control) / sqrt((s_treated^2 + s_control^2) / 2)

with the arms' plain means m before weighting, and their weighted means after. The variances s^2 are unweighted in both, so
that weighting cannot improve the balance by inflating them. Each level of a factor is a 0/1 covariate. An arm's *effective
rows* are (sum w)^2 / sum w^2.

Once the levels are settled, one round pools all sums. Each has the arm on its first or second axis, and holds the
unweighted sums followed by the weighted ones.

References: Austin and Stuart, "Moving towards best practice when using inverse probability of treatment weighting",
Statistics in Medicine 34, 2015; Kish, "Survey Sampling", Wiley 1965 (the effective sample size).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.disclosure.declarations import declare_means
from hansa.analytics.factors.labels import (
    Label,
    encode_levels,
    format_level,
    normalize_labels,
    read_numeric_covariates,
)
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.inference import events
from hansa.analytics.inference.events import EventValue
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import Answer, State, Sums, get_suppressed, get_weights, require_columns
from hansa.analytics.row_selection import RowFilter, RowSelection, describe_missing
from hansa.analytics.table import Table
from hansa.analytics.wide_sums import (
    FLOAT_LIMBS,
    MOMENTS_SHAPE,
    decode_moments,
    encode_moments,
    join_floats,
    split_floats,
)
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Subset, Support, Variation
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError, nearest

THREAT_MODEL: Final = ThreatModel(
    "The server sees, for each arm, the pooled number and weight of the rows, of those with each level, and the moments of"
    " each numeric covariate and of the outcome, with and without the weights.",
    extends="hansa.analytics.factors.query",
)

_ARMS: Final = 2
_WEIGHTINGS: Final = ("before", "after")


@final
@dataclass(frozen=True)
class Balance(Groupable, Weightable, FactorQuery):
    """The standardized mean differences between two arms, before and after weighting.

    The table ``arms`` has each arm's rows, weight and effective rows, and the weighted mean of the ``outcome``. Each
    covariate is compared in the rows that have a value in it. Rows with a weight of zero count before weighting only.
    With ``site`` among the covariates, every site's policy must set ``per_site_output = true``.

    Args:
        treatment: the column with the arm.
        columns: the covariates. A column of strings is a factor, and gets a row for each level.
        arms: the values of ``treatment`` for the control arm and then the treated one. By default, its two values in their
            declared or sorted order.
        outcome: a numeric or binary column whose weighted mean to report per arm; None for none.
        event_value: the value or values of ``outcome`` that count as 1. Not needed for numbers, booleans, or an
            unambiguous pair such as no/yes.
        factors: the numeric covariates that are categorical codes.
        levels: for some factors, the levels to compare. Otherwise those with at least ``min_rows`` rows are discovered.
    """

    treatment: str
    columns: tuple[str, ...]
    _: KW_ONLY
    arms: tuple[Label, ...] = ()
    outcome: str | None = None
    event_value: EventValue = None
    factors: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)

    cells: ClassVar[frozenset[str]] = frozenset({"level rows"})
    can_omit_columns: ClassVar[bool] = True
    _counts_levels: ClassVar[bool] = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        if self.treatment in self.columns:
            raise ConfigError(
                f"Balance: the treatment '{self.treatment}' cannot be a covariate; remove it from columns"
            )
        if len(self.arms) not in (0, _ARMS):
            raise ConfigError(f"Balance: arms must name the control and the treated arm, not {len(self.arms)} values")
        if self.outcome is None and self.event_value is not None:
            raise ConfigError("Balance: event_value describes the outcome; set outcome to its column")
        for name in (*self.factors, *self.levels):
            if name not in self.columns:
                raise ConfigError(f"Balance: the factor '{name}' is not in columns; {nearest(name, self.columns)}")

        levels = {name: normalize_labels("Balance: levels", values) for name, values in self.levels.items()}
        object.__setattr__(self, "levels", levels)
        object.__setattr__(self, "arms", normalize_labels("Balance: arms", self.arms))
        object.__setattr__(self, "event_value", events.normalize_event("Balance", self.event_value))

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(),
            analysed_columns=drop_unset(*self.columns, self.by, self.treatment, self.outcome),
            listed_columns=self.columns,
            treatment_column=self.treatment,
        )

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + 1

    def _list_covariates(self) -> Sequence[str]:
        return self.columns

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        factors = [name for name in self.columns if name in self.factors or name in self.levels]
        return {self.treatment: self.arms, **{name: self.levels.get(name, ()) for name in factors}}

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.outcome or "", self.event_value)]

    def select_rows(self, state: State) -> RowSelection | None:
        design = self._read_design(state)
        if design.stage != "query":
            return None

        has_value = RowFilter(describe_missing([self.treatment]), lambda table: table.read_column(self.treatment).valid)
        reason = f"an unlisted or rare value of {self.treatment}"
        has_arm = RowFilter(reason, lambda table: self._read_arms(table, design) >= 0, tests_labels=True)
        return RowSelection([has_value, has_arm])

    def _spell_levels(self, design: Design, total: Sums) -> Design:
        """Settle the discovered levels.

        Raises:
            RunError: the treatment does not have two.
        """
        design = super()._spell_levels(design, total)
        count = len(design.levels[self.treatment])
        if count != _ARMS:
            raise RunError(
                f"Balance compares two arms, but '{self.treatment}' has {count} with at least min_rows rows",
                remedy="set arms to the values of the control and the treated arm",
            )
        return design

    def _read_numbers(self, table: Table) -> Array:
        """Return the outcome as a column, if there is one."""
        if self.outcome is None:
            return np.empty((len(table), 0))
        return events.read_events(table, self.outcome, self.event_value)[:, None]

    def _read_arms(self, table: Table, design: Design) -> Array:
        """Return 0 for the rows of the control arm, 1 for the treated, and -1 for any other."""
        return encode_levels(table, self.treatment, design.levels[self.treatment])

    def _list_numeric(self, design: Design) -> list[str]:
        return [name for name in self.columns if name not in design.levels]

    def _list_factors(self, design: Design) -> list[str]:
        return [name for name in self.columns if name in design.levels]

    def _read_by_arm(self, design: Design, table: Table) -> Array:
        """Return the numeric covariates and then the outcome, shape (rows, columns, arms), with NaN outside each arm."""
        covariates = read_numeric_covariates(table, self._list_numeric(design))
        values = np.hstack([covariates, self._read_numbers(table)])
        is_in_arm = self._read_arms(table, design)[:, None, None] == np.arange(_ARMS)
        return np.where(is_in_arm & np.isfinite(values)[:, :, None], values[:, :, None], np.nan)

    def _find_cells(self, design: Design, name: str, table: Table) -> Array:
        """Return each row's index into the arms by a factor's levels; -1 if it lacks either."""
        arms = self._read_arms(table, design)
        codes = encode_levels(table, name, design.levels[name])
        return np.where((arms >= 0) & (codes >= 0), arms * len(design.levels[name]) + codes, -1)

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        n_numbers = len(self._list_numeric(design)) + (self.outcome is not None)
        shapes = {
            "weights": (_ARMS, *MOMENTS_SHAPE),
            "flags": (2,),
            "event": events.SPELLING_SHAPE,
            "moments": (n_numbers * _ARMS, len(_WEIGHTINGS), *MOMENTS_SHAPE),
        }
        for name in self._list_factors(design):
            shapes[f"known/{name}"] = (_ARMS, len(_WEIGHTINGS), FLOAT_LIMBS)
            shapes[f"levels/{name}"] = (_ARMS, len(design.levels[name]), len(_WEIGHTINGS), FLOAT_LIMBS)
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        def find_weighted_arms(table: Table) -> Array:
            return np.where(get_weights(table) > 0, self._read_arms(table, design), -1)

        def read_weights(table: Table) -> Array:
            # Weights that are all 1 are harmless. The shift keeps the checker from taking them for a constant flag.
            return np.where(self._read_arms(table, design) >= 0, get_weights(table) + 2, np.nan)[:, None]

        def read_numbers(table: Table, *, is_weighted: bool) -> Array:
            values = self._read_by_arm(design, table)
            if is_weighted:
                values[get_weights(table) == 0] = np.nan
            return values.reshape(len(table), len(labels))

        def read_covariates(table: Table) -> Array:
            values = read_numeric_covariates(table, self._list_numeric(design))
            values[self._read_arms(table, design) < 0] = np.nan
            return values

        outcomes = [] if self.outcome is None else [self.outcome]
        labels = [f"{name} within an arm" for name in (*self._list_numeric(design), *outcomes) for _ in range(_ARMS)]
        supports: list[Support[Table]] = [
            self._declare_listed_rows(design, self.treatment),
            Cells("arms", (_ARMS,), find_weighted_arms, are_categories=False, is_required=True),
            # If only a few rows have another weight than the rest, the effect of weighting shows their values.
            Variation("weights", ["the weight"], read_weights, guards_inference=True),
            *declare_means(self._list_numeric(design), read_covariates),
        ]
        for weighting in _WEIGHTINGS:
            read = partial(read_numbers, is_weighted=weighting == "after")
            supports.append(
                Variation(f"numbers {weighting}", labels, read, covers=("moments",), is_required=False, n_groups=_ARMS)
            )

        for name in self._list_factors(design):
            shape = (_ARMS, len(design.levels[name]))
            find_cells = partial(self._find_cells, design, name)
            supports.append(self._declare_listed_rows(design, name))
            supports.append(
                Cells(
                    f"levels/{name}",
                    shape,
                    find_cells,
                    covers=(f"levels/{name}",),
                    margins="rows",
                    compares_groups=True,
                )
            )
        return supports

    def _declare_listed_rows(self, design: Design, name: str) -> Support[Table]:
        """Return the support of the rows that have one of a column's levels."""

        def find_listed(table: Table) -> Array:
            return np.asarray(encode_levels(table, name, design.levels[name]) >= 0)

        return Subset(
            f"rows/{name}",
            find_listed,
            description=f"rows with a level of '{name}'",
            levels=len(design.levels[name]),
        )

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        arms = self._read_arms(table, design)
        weights = get_weights(table)
        weightings = (np.ones(len(table)), weights)

        moments = []
        by_arm = self._read_by_arm(design, table)
        for values in by_arm.reshape(len(table), by_arm.shape[1] * _ARMS).T:
            is_known = ~np.isnan(values)
            moments.append([encode_moments(values[is_known], weighting[is_known]) for weighting in weightings])

        weights_by_arm = [weights[(arms == arm) & (weights > 0)] for arm in range(_ARMS)]
        spelling = np.zeros(events.SPELLING_SHAPE)
        if self.outcome is not None:
            spelling = events.spell_event(table, self.outcome, self.event_value)

        sums = {
            "weights": np.array([encode_moments(values, np.ones(len(values))) for values in weights_by_arm]),
            "flags": np.array([table.weights is not None, (weights[arms >= 0] == 0).any()], np.float64),
            "event": spelling,
            "moments": np.reshape(moments, (-1, len(_WEIGHTINGS), *MOMENTS_SHAPE)),
        }
        for name in self._list_factors(design):
            arms_with_value = np.where(table.read_column(name).valid, arms, -1)
            sums[f"known/{name}"] = _sum_by_cell(arms_with_value, weightings, (_ARMS,))
            shape = (_ARMS, len(design.levels[name]))
            sums[f"levels/{name}"] = _sum_by_cell(self._find_cells(design, name, table), weightings, shape)
        return sums

    def _advance(self, design: Design, state: State, total: Sums) -> Answer:
        """Return the answer from the pooled sums."""
        # A suppressed or empty column has no weight, and its means become NaN.
        moments = decode_moments(total["moments"].reshape(-1, *MOMENTS_SHAPE))
        shape = (-1, _ARMS, len(_WEIGHTINGS))
        totals = moments.weight.reshape(shape)
        means = np.where(totals > 0, moments.mean.reshape(shape), np.nan)
        squares = moments.squares.reshape(shape)

        numeric = self._list_numeric(design)
        differences: dict[str, Array] = {}
        for name in self.columns:
            if name in numeric:
                index = numeric.index(name)
                differences[name] = _standardize(means[index], squares[index, :, 0], totals[index, :, 0])
            else:
                differences |= _compare_levels(name, design.levels[name], total)

        arms = self._tabulate_arms(design, total, outcome_means=means[len(numeric) :, :, 1])
        columns = dict(zip(_WEIGHTINGS, np.transpose(list(differences.values())).tolist(), strict=True))
        remarks = self._describe(total, arms.rows, has_gaps=bool(np.isnan(list(columns.values())).any()))
        return Answer.of(list(differences), columns, remarks=remarks, kind="balance", tables={"arms": arms})

    def _tabulate_arms(self, design: Design, total: Sums, outcome_means: Array) -> Answer:
        """Return the table of the arms; ``outcome_means`` has one row if there is an outcome, and otherwise none.

        Raises:
            RunError: an arm has no row with a positive weight.
        """
        labels = [f"{self.treatment}={format_level(level)}" for level in design.levels[self.treatment]]
        rows, mean_weight, squares, _ = decode_moments(total["weights"])
        if not rows.all():
            raise RunError(
                f"Balance: the arm {labels[rows.argmin()]} has too few rows", remedy="check arms and weights"
            )

        weight = rows * mean_weight
        effective_rows = weight**2 / (squares + rows * mean_weight**2)
        columns = {"rows": rows.tolist(), "weight": weight.tolist(), "effective_rows": effective_rows.tolist()}
        if self.outcome is None:
            return Answer.of(labels, columns)

        remarks = [f"outcome_mean is the weighted mean of {self.outcome}."]
        remarks += events.describe_event(self.outcome, self.event_value, total["event"])
        if np.isnan(outcome_means).any():
            remarks.append("It is missing where it would rest on fewer than min_rows rows, or single them out.")
        return Answer.of(labels, {**columns, "outcome_mean": outcome_means[0].tolist()}, remarks=remarks)

    def _describe(self, total: Sums, arms: Sequence[str], *, has_gaps: bool) -> list[str]:
        """Return the answer's remarks."""
        control, treated = arms
        remarks = [f"The differences are {treated} minus {control}, in unweighted standard deviations."]

        weighted_parties, parties_with_zero_weights = total["flags"]
        if weighted_parties < 0.5:
            remarks.append("The rows have no weights, so nothing differs after weighting; set weights.")
        if parties_with_zero_weights > 0.5:
            remarks.append("Rows with a weight of zero, or without one, count only before weighting.")
        if has_gaps:
            remarks.append("A difference is missing if it would reveal a small cell, or the covariate does not vary.")
        return remarks


def _sum_by_cell(cells: Array, weightings: Sequence[Array], shape: tuple[int, ...]) -> Array:
    """Sum each weighting over each cell, as limbs of shape (*shape, weightings, limbs). The cell -1 is none."""
    sums = [np.bincount(cells + 1, weights, int(np.prod(shape)) + 1)[1:].reshape(shape) for weights in weightings]
    return np.moveaxis(split_floats(np.stack(sums, axis=-1)), 0, -1)


def _compare_levels(name: str, levels: Sequence[Label], total: Sums) -> dict[str, Array]:
    """Return the differences of each of a factor's levels, by their row in the answer."""
    known = join_floats(np.moveaxis(total[f"known/{name}"], -1, 0))
    sums = join_floats(np.moveaxis(total[f"levels/{name}"], -1, 0))
    sums[get_suppressed(total, f"levels/{name}", sums.shape[:2])] = np.nan

    rows = known[:, 0]
    differences = {}
    for index, level in enumerate(levels):
        with np.errstate(invalid="ignore"):
            shares = sums[:, index] / known
        squares = rows * shares[:, 0] * (1 - shares[:, 0])
        differences[f"{name}={format_level(level)}"] = _standardize(shares, squares, rows)
    return differences


def _standardize(means: Array, squares: Array, rows: Array) -> Array:
    """Return a covariate's difference under each weighting; NaN if it is constant within both arms.

    Args:
        means: the means, shape (arms, weightings).
        squares, rows: each arm's unweighted sum of squares about its mean, and its number of rows.
    """
    variances = squares / np.where(rows > 1, rows - 1, np.nan)
    deviation = np.sqrt(variances.mean())
    return np.asarray((means[1] - means[0]) / (deviation if deviation > 0 else np.nan))
