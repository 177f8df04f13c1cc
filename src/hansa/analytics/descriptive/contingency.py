"""Contingency tables with Pearson's chi-squared test of independence, without Yates' continuity correction.

Where an expected count is small, Fisher's exact test is added. A table with a suppressed cell gets neither test: beside the
margins, a p-value gives the cell, and so can the bare fact that it is below 0.05.

References: Pearson, "On the criterion that a given system of deviations ...", Philosophical Magazine 50, 1900; Cochran,
"Some Methods for Strengthening the Common Chi-Squared Tests", Biometrics 10(4), 1954 (small expected counts).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.analytics.descriptive.fisher import MAX_TOTAL, run_fisher_test
from hansa.analytics.descriptive.merged_lines import MergedLines, merge_lines
from hansa.analytics.factors.labels import Label, format_level, normalize_labels
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import (
    CHECKS_INFERENCE,
    FINDING,
    REPEATED_PEOPLE,
    Answer,
    Reveals,
    State,
    Sums,
    get_weights,
)
from hansa.analytics.table import Table
from hansa.analytics.wide_sums import FLOAT_LIMBS, join_floats, split_floats
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError

FISHER_P_VALUE: Final = "fisher_p_value"
FISHER_DRAWS: Final = "fisher_draws"
"""The note with the number of random tables, present if the p-value is a Monte Carlo estimate."""
FRACTIONAL_WEIGHTS: Final = "fractional weights"
"""The sum that counts the parties with a weight that is no integer, and the entry of the state that asks for it."""
_MIN_EXPECTED_COUNT: Final = 5
"""Cochran's rule: with smaller expected counts, the chi-squared approximation is poor."""


@final
@dataclass(frozen=True)
class Contingency(Groupable, Weightable, FactorQuery):
    """A contingency table of two columns, with Pearson's chi-squared test of independence.

    Empty categories are left out of the test. Weights count as frequencies. If a cell is suppressed, so are the empty
    ones, and enough others that the totals of the rows and columns do not determine it. The categories that lose a cell
    are then merged in the table ``merged``, on which the test runs, if that leaves two rows and two columns.

    If an expected count is below 5, the note ``fisher_p_value`` has Fisher's exact test, unless a weight is fractional or a
    person has several rows.

    Args:
        rows, columns: the names of the two columns.
        row_values, column_values: the categories to count. By default, all with at least ``min_rows`` rows.
    """

    rows: str
    columns: str
    row_values: tuple[Label, ...] = ()
    column_values: tuple[Label, ...] = ()

    reveals: ClassVar[Reveals] = "counts"
    cells: ClassVar[frozenset[str]] = frozenset({"count", "level rows"})
    divided: ClassVar[frozenset[str]] = frozenset({"count"})
    _counts_levels: ClassVar[bool] = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.rows == self.columns:
            raise ConfigError("Contingency: rows and columns must name different columns")
        for name in ("row_values", "column_values"):
            labels = normalize_labels(f"Contingency: {name}", getattr(self, name), minimum=2)
            object.__setattr__(self, name, labels)

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.columns, self.rows, self.by))

    @property
    def rounds(self) -> int:
        return 1 if self.row_values and self.column_values else PREPARATION_ROUNDS + 1

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {self.rows: self.row_values, self.columns: self.column_values}

    def _read_numbers(self, table: Table) -> Array:
        return table.columns([])

    def _get_table_shape(self, design: Design) -> tuple[int, int]:
        return len(design.levels[self.rows]), len(design.levels[self.columns])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        n_rows, n_columns = self._get_table_shape(design)
        shapes: dict[str, tuple[int, ...]] = {
            "count": (n_rows, n_columns),
            "weight": (FLOAT_LIMBS, n_rows * n_columns),
            "weighted": (),
        }
        if FRACTIONAL_WEIGHTS in state:
            shapes[FRACTIONAL_WEIGHTS] = ()
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        cells = Cells[Table](
            "count",
            self._get_table_shape(design),
            lambda table: self._find_cells(table, design),
            covers=("count",),
            covers_flat=("weight",),
            margins="both",
        )
        merged = MergedLines("merged", cells)
        return [replace(self._declare_rows(design), guards_inference=True), cells, merged]

    def _find_cells(self, table: Table, design: Design) -> Array:
        """Return each row's cell, numbered row by row; -1 if the query does not cover it."""
        mask, codes, _ = self._select_rows(table, design)
        cells = np.full(len(table), -1)
        cells[mask] = codes[self.rows] * len(design.levels[self.columns]) + codes[self.columns]
        return cells

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        cells = self._find_cells(table, design)
        is_covered = cells >= 0
        n_rows, n_columns = self._get_table_shape(design)
        size = n_rows * n_columns
        weights = get_weights(table)[is_covered]

        sums: dict[str, Array] = {
            "count": np.bincount(cells[is_covered], minlength=size).reshape(n_rows, n_columns),
            "weight": split_floats(np.bincount(cells[is_covered], weights, size)),
            "weighted": np.asarray(table.weights is not None),
        }
        if FRACTIONAL_WEIGHTS in state:
            sums[FRACTIONAL_WEIGHTS] = np.asarray((weights % 1).any())
        return sums

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        rows = _name_categories(design, self.rows)
        columns = _name_categories(design, self.columns)
        is_suppressed = np.isnan(total["count"])
        count = np.where(is_suppressed, np.nan, join_floats(total["weight"]).reshape(is_suppressed.shape))

        # Beside the known margins, the counts of a flag's common value would give those of its rare one.
        has_rare_flag = any(map(design.is_rare_flag, design.levels))
        if has_rare_flag and CHECKS_INFERENCE in total:
            count[:] = np.nan

        tested = count
        labels = [rows, columns]
        tables = {}
        remarks = []
        merged = None if has_rare_flag else merge_lines(count, total.get(FINDING + "merged"))
        if merged is not None:
            name = (self.rows, self.columns)[merged.axis]
            levels = list(map(format_level, design.levels[name]))
            labels[merged.axis] = [f"{name} {level}" for level in merged.label_lines(levels)]

            tables["merged"] = Answer.of(labels[0], dict(zip(labels[1], merged.counts.T.tolist(), strict=True)))
            tested = merged.counts
            remarks.append(
                "Cells with fewer than min_rows rows are suppressed, with others that would reveal them. The test is that of"
                f" the table 'merged', which merges their categories of {name}."
            )

        is_weighted = bool(total["weighted"] > 0.5)
        if is_weighted:
            remarks.append("Weights count as frequencies, also in the test.")

            # Fractional weights can add up to integers, so one more round asks the parties whether they have any.
            if _needs_exact_test(tested) and FRACTIONAL_WEIGHTS not in state:
                return design.to_state({FRACTIONAL_WEIGHTS: np.ones(())})

        notes, test_remarks = run_independence_test(
            tested, [*labels[0], *labels[1]], allows_exact_test(total, is_weighted)
        )
        if REPEATED_PEOPLE in total:
            remarks.append(
                f"{SEVERAL_ROWS}, but the table counts rows and its test treats the rows as independent, so the p-value can be far"
                " off. Use a logistic regression, which accounts for people, or select one row per person."
            )

        table = dict(zip(columns, count.T.tolist(), strict=True))
        return Answer.of(rows, table, notes, remarks=[*design.remarks, *test_remarks, *remarks], tables=tables)


def _name_categories(design: Design, column: str) -> list[str]:
    return [f"{column} {format_level(level)}" for level in design.levels[column]]


def allows_exact_test(total: Sums, is_weighted: bool) -> bool:
    """Return whether a round's cells count separate people, as Fisher's test assumes."""
    has_whole_weights = not is_weighted or (FRACTIONAL_WEIGHTS in total and total[FRACTIONAL_WEIGHTS] < 0.5)
    return bool(has_whole_weights) and REPEATED_PEOPLE not in total


def _needs_exact_test(count: Array) -> bool:
    """Return whether a table of integers has a small expected count; false if a cell is suppressed."""
    margin_products = np.outer(count.sum(axis=1), count.sum(axis=0))
    is_small = (margin_products > 0) & (margin_products < _MIN_EXPECTED_COUNT * count.sum())
    return bool(is_small.any() and not (count % 1).any() and count.sum() < MAX_TOTAL)


def run_independence_test(
    count: Array, labels: Sequence[str], allows_exact: bool
) -> tuple[dict[str, float], list[str]]:
    """Return the tests of a table without its empty rows and columns, and the remarks on them."""
    row_used = count.sum(axis=1) != 0
    column_used = count.sum(axis=0) != 0
    empty = [label for label, used in zip(labels, [*row_used, *column_used], strict=True) if not used]
    remarks = []
    if empty:
        remarks.append(f"The test leaves out the empty categories {', '.join(empty)}.")

    count = count[row_used][:, column_used]
    rows, columns = count.shape
    if rows < 2 or columns < 2:
        remarks.append("There is no test, because a column has only one category.")
        return run_chi_squared_test(np.nan, 0), remarks

    expected = np.outer(count.sum(axis=1), count.sum(axis=0)) / count.sum()
    statistic = float(((count - expected) ** 2 / expected).sum())
    notes = run_chi_squared_test(statistic, (rows - 1) * (columns - 1))

    small = int((expected < _MIN_EXPECTED_COUNT).sum())
    warning = f"{small} of {count.size} expected counts are below {_MIN_EXPECTED_COUNT}, so Pearson's p_value may be inaccurate."
    if np.isnan(count).any():
        remarks.append(
            "Small cells are suppressed, and so are the test and any larger cells that would reveal them."
            " Fisher's exact test would reveal them too; merge or leave out rare categories, or lower min_rows."
        )
    elif allows_exact and _needs_exact_test(count):
        notes[FISHER_P_VALUE], draws = run_fisher_test(count.astype(np.int64))
        if draws:
            notes[FISHER_DRAWS] = draws

        method = f", as a Monte Carlo estimate from {draws:,} random tables" if draws else ""
        remarks.append(f"{warning} Report {FISHER_P_VALUE}, that of Fisher's exact test{method}.")
    elif small:
        remarks.append(
            f"{warning} Fisher's exact test needs one row per person, and weights that are known to be integers."
        )
    return notes, remarks
