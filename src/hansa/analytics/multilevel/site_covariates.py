"""Finds the covariates that one site of a meta-analysis lacks, and builds that site's model without them.

A site lacks a covariate if it has no values of it, or only one value. A few people must look like none, or a plan could test
whether a certain person is in the data. So fewer than ``min_rows`` values count as none, and a site that hides empty cells
reports no constant flag or factor. Its fit is then refused for a constant flag, as it is for a rare one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.analytics.factors.labels import factorize
from hansa.analytics.formulas.parser import Formula, Term, parse_formula
from hansa.analytics.formulas.variables import Lookup, Variable
from hansa.analytics.inference.cox import Cox
from hansa.analytics.inference.regression import Regression
from hansa.analytics.query import Answer, Query, Reveals, State, Sums, declare_table, get_weights
from hansa.analytics.table import Table
from hansa.core.disclosure import Support
from hansa.core.disclosure.tallies import count_people
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array

MISSING: Final = "missing"
CONSTANT: Final = "constant"
EMPTY_SITES: Final = "sites without outcomes"


class _Gaps(NamedTuple):
    """The covariates without values, and those with one value."""

    missing: list[str]
    constant: list[str]


@final
@dataclass(frozen=True)
class CovariateSurvey(Query):
    """Which covariates are :data:`MISSING` or :data:`CONSTANT` at the one site whose rows the query sees.

    Args:
        covariates: the columns that a model's terms read.
        outcomes: the other columns in which its rows need values.
    """

    covariates: tuple[str, ...]
    outcomes: tuple[str, ...]

    supports_weights: ClassVar[bool] = True
    reveals: ClassVar[Reveals] = "group sizes"

    @staticmethod
    def of(model: Regression | Cox) -> CovariateSurvey:
        """Return the survey of a model's columns."""
        return CovariateSurvey(tuple(model.list_covariates()), drop_unset(*model.model_settings.outcome_columns))

    def facts(self) -> QueryFacts:
        return QueryFacts(further_columns=(*self.covariates, *self.outcomes))

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {MISSING: (len(self.covariates),), CONSTANT: (len(self.covariates),), EMPTY_SITES: ()}

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return [dataclasses.replace(declare_table(), guards_inference=False)]

    def sums(self, table: Table, state: State) -> Sums:
        """Return the site's flags. Every other site has no rows, and counts only as empty."""
        gaps = self._find_gaps(table)
        if _hides_empty_cells(table):
            is_empty = not len(table) or any(map(table.is_absent, self.outcomes))
        else:
            is_empty = not self._find_outcomes(table).any()

        return {
            MISSING: np.array([name in gaps.missing for name in self.covariates], float),
            CONSTANT: np.array([name in gaps.constant for name in self.covariates], float),
            EMPTY_SITES: np.asarray(float(is_empty)),
        }

    def next(self, state: State, total: Sums) -> Answer:
        """Return the answer, since the survey takes a single round."""
        columns = {name: np.rint(total[name]).tolist() for name in (MISSING, CONSTANT)}
        return Answer.of(self.covariates, columns, {EMPTY_SITES: float(np.rint(total[EMPTY_SITES]))})

    def list_lacking(self, table: Table) -> list[str]:
        """Return the covariates that a site lacks."""
        gaps = self._find_gaps(table)
        return [*gaps.missing, *gaps.constant]

    def _find_outcomes(self, table: Table) -> Array:
        has_values = [table.read_column(name).valid for name in self.outcomes]
        return np.asarray(np.all([get_weights(table) > 0, *has_values], axis=0))

    def _find_gaps(self, table: Table) -> _Gaps:
        min_rows = 1 if table.checker is None else table.checker.min_rows

        def are_few(mask: Array) -> bool:
            return count_people(table.persons, mask) < min_rows

        columns = {name: table.read_column(name) for name in self.covariates}
        has_outcome = self._find_outcomes(table)

        missing = [name for name, column in columns.items() if are_few(has_outcome & column.valid)]
        recorded = {name: column for name, column in columns.items() if name not in missing}
        is_complete = np.all([has_outcome, *(column.valid for column in recorded.values())], axis=0)
        if are_few(is_complete):
            return _Gaps([], [])

        constant = []
        for name, column in recorded.items():
            _, codes = factorize(column)
            has_cells = column.kind == "string" or column.to_float64()[is_complete][0] in (0, 1)
            if np.ptp(codes[is_complete]) == 0 and not (has_cells and _hides_empty_cells(table)):
                constant.append(name)
        return _Gaps(missing, constant)


def _hides_empty_cells(table: Table) -> bool:
    return table.checker is not None and table.checker.criteria.hide_empty_cells


def list_omitted_terms(model: Regression | Cox, omitted: Collection[str]) -> list[Term]:
    """Return the terms that read one of these covariates."""
    terms = _read_formula(model).terms
    return [term for term in terms if any(name in omitted for variable in term for name in variable.columns)]


def omit_covariates(model: Regression | Cox, omitted: Collection[str]) -> Regression | Cox | None:
    """Return the model without the terms that read these covariates; None if no term remains."""
    if not omitted:
        return model

    formula = _read_formula(model)
    omitted_terms = list_omitted_terms(model, omitted)
    terms = [term for term in formula.terms if term not in omitted_terms]
    if not terms:
        return None

    right_side = [":".join(map(_write_variable, term)) for term in terms]
    right_side += [f"offset({offset.text})" for offset in formula.offsets]
    text = " + ".join(right_side if formula.has_intercept else ["0", *right_side])
    if model.computed_response is not None:
        text = f"I({model.computed_response.text}) ~ {text}"

    covariates = {name for term in terms for variable in term for name in variable.columns}
    return dataclasses.replace(
        model,
        formula=text if model.formula else "",
        columns=tuple(name for name in model.columns if name in covariates),
        factors=tuple(name for name in model.factors if name in covariates),
        levels={name: levels for name, levels in model.levels.items() if name in covariates},
        reference={name: level for name, level in model.reference.items() if name in covariates},
        contrasts=(),
        likelihood_ratio_tests=(),
    )


def _read_formula(model: Regression | Cox) -> Formula:
    return parse_formula(model.formula) if model.formula else Formula.of_columns(model.columns)


def _write_variable(variable: Variable) -> str:
    is_bare_name = isinstance(variable, Lookup) and variable.name == variable.column
    return f"`{variable.name}`" if is_bare_name else variable.name
