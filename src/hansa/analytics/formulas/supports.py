"""What the output checker judges of a formula's arithmetic and splines, beside the columns of the design matrix.

Like a plan's variables, they can set a few rows apart: by being undefined for them, by being huge for them, or by putting
knots around them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from hansa.analytics.formulas.arithmetic import Arithmetic
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.table import Table
from hansa.core.disclosure import Subset, Support, Variation
from hansa.core.disclosure.study_supports import Extremes
from hansa.core.tensor import Array

FORMULA_EXTREMES: Final = "formula extremes"
WITHIN_STRATUM: Final = " within a stratum"
_BETWEEN_KNOTS: Final = " between the knots "


def find_subject(label: str) -> str:
    """Return the variable or column of the design matrix that the label of a support concerns."""
    return label.removesuffix(WITHIN_STRATUM).partition(_BETWEEN_KNOTS)[0]


def declare_domain(computed: Sequence[Arithmetic]) -> list[Support[Table]]:
    """Return the support of the rows for which all arithmetic is defined, as ``log(age - 18)`` is not for children."""
    if not computed:
        return []

    def find_defined(table: Table) -> Array:
        return np.asarray(np.isfinite([arithmetic.evaluate(table) for arithmetic in computed]).all(axis=0))

    description = "rows for which the formula is defined"
    return [
        Subset[Table](
            "domain",
            find_defined,
            description=description,
            is_fixed=True,
            guards_inference=True,
        )
    ]


def declare_values(computed: Sequence[Arithmetic], find_rows: Callable[[Table], Array]) -> list[Support[Table]]:
    """Return the supports of computed numbers, in the rows whose mask ``find_rows`` returns."""
    if not computed:
        return []

    labels = [arithmetic.text for arithmetic in computed]
    read = partial(_read_values, computed=computed, find_rows=find_rows)
    return [
        Variation("formula variation", labels, read, is_fixed=True),
        Extremes(FORMULA_EXTREMES, labels, read, is_fixed=True, guards_inference=True),
    ]


def declare_intervals(
    knots: Mapping[Spline, Sequence[float]], find_rows: Callable[[Table], Array]
) -> list[Support[Table]]:
    """Return the support of the intervals between knots. Some combination of a basis is zero outside a few of them."""
    intervals = []
    for spline, all_knots in knots.items():
        interior = all_knots[1:-1]
        if interior:
            intervals += [(spline, low, high) for low, high in pairwise([-np.inf, *interior, np.inf])]

    def flag_intervals(table: Table) -> Array:
        values = _read_values(table, [spline.argument for spline, _, _ in intervals], find_rows)
        lows = np.array([low for _, low, _ in intervals])
        highs = np.array([high for _, _, high in intervals])
        return np.where(np.isnan(values), np.nan, (lows < values) & (values <= highs))

    labels = [f"{spline.name}{_BETWEEN_KNOTS}{low:g} and {high:g}" for spline, low, high in intervals]
    return [Variation("knot intervals", labels, flag_intervals, is_fixed=True)] if intervals else []


def _read_values(table: Table, computed: Sequence[Arithmetic], find_rows: Callable[[Table], Array]) -> Array:
    values = np.column_stack([arithmetic.evaluate(table) for arithmetic in computed])
    values[~find_rows(table)] = np.nan
    return values
