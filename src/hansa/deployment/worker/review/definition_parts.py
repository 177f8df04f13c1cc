"""Takes a study apart into everything that it computes from a site's rows, and sketches each piece.

A *part* is the cohort, a variable, a subexpression of a criterion or a variable, or a stored column that one of them reads.
A part with few distinct values, such as a condition, also stands for the set of rows that have each value.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, final

import numpy as np

from hansa.core.disclosure.extremes import tally_magnitudes
from hansa.core.disclosure.sketches import Sketcher
from hansa.core.expressions import Expression, ExpressionError, evaluate
from hansa.core.expressions.tree import Call, walk
from hansa.core.study import Definition, Study, select_cohort
from hansa.core.study.definitions import fold_name
from hansa.core.table import IN_COHORT, Column, Table
from hansa.core.tensor import Array

Role: TypeAlias = Literal["result", "inner", "stored"]
"""Whether a query can use a part as it is, it is only a step towards such a part, or the table stores it."""

COHORT: Final = "the cohort"
_MAX_LEVELS: Final = 40
"""A column of strings, or a stored one, with more distinct values does not stand for sets of rows."""


@final
@dataclass(frozen=True, slots=True, eq=False)
class Part:
    """One piece of a study.

    Args:
        subject: the cohort, or the definition that the part belongs to, as a message names it.
        text: the part as SQL.
        role: what it is to a query.
        sketch: the sketch of its values, or of a set of rows.
        magnitudes: for the values of a computed part, the tally of the dominance rule; otherwise None.
        is_of_cohort: whether the part covers only the cohort's rows, and not all rows.
    """

    subject: str
    text: str
    role: Role
    sketch: Array
    magnitudes: Array | None = None
    is_of_cohort: bool = False


@final
class StudyColumns:
    """A site's columns as a study's definitions see them, in turn.

    Args:
        study: the study.
        table: all rows of the site, without the variables.

    Attributes:
        in_cohort: the mask of the rows that meet all criteria.
        remaining: the number of rows that were read, followed by the number that remain after each criterion.

    Raises:
        DataError: the study cannot be applied to the table.
    """

    def __init__(self, study: Study, table: Table) -> None:
        self.study = study
        self.table = table
        self._variables: dict[str, Column] = {}  # those that are defined so far, by their folded names

        attrition = select_cohort(study, table).attrition
        self.in_cohort = np.ones(len(table), bool) if attrition is None else attrition.excluded_by == IN_COHORT
        self.remaining = [len(table)] if attrition is None else attrition.count_remaining()

    def visit_variables(self) -> Iterator[Definition]:
        """Yield each variable while :meth:`read` gives the columns that it sees. Afterwards it gives those of the criteria."""
        self._variables = {}
        for variable in self.study.variables:
            yield variable
            self._variables[fold_name(variable.name)] = self.compute(variable.expression)

    def is_variable(self, name: str) -> bool:
        """Return whether a name refers to a variable that is defined so far."""
        return fold_name(name) in self._variables

    def read(self, name: str) -> Column:
        """Return a variable or a stored column."""
        if self.is_variable(name):
            return self._variables[fold_name(name)]
        return self.table[self.table.resolve(name)]

    def compute(self, expression: Expression) -> Column:
        """Evaluate an expression for all rows."""
        variables = [name for name in expression.columns if self.is_variable(name)]
        return evaluate(expression, self.read, len(self.table), variables=variables)


def list_parts(columns: StudyColumns, sketcher: Sketcher) -> list[Part]:
    """Return the parts of a study. Those of a variable cover the cohort, and those that select it cover all rows."""
    study = columns.study
    all_rows = np.ones(len(columns.table), bool)

    parts = []
    if study.cohort:
        text = " AND ".join(f"({criterion.expression.text})" for criterion in study.cohort)
        parts.append(Part(COHORT, text, "result", sketcher.sketch_rows(columns.in_cohort)))
        parts.append(Part(COHORT, f"NOT ({text})", "result", sketcher.sketch_rows(~columns.in_cohort)))

    selecting = study.trace_variables(name for criterion in study.cohort for name in criterion.expression.columns)
    for variable in columns.visit_variables():
        subject = f"the variable '{variable.name}'"
        parts += _Dissection(columns, sketcher, subject, columns.in_cohort, selects=False).list_parts(variable)
        if variable in selecting:
            parts += _Dissection(columns, sketcher, subject, all_rows, selects=True).list_parts(variable)

    for criterion in study.cohort:
        subject = f"the criterion '{criterion.name}'"
        parts += _Dissection(columns, sketcher, subject, all_rows, selects=True).list_parts(criterion)
    return parts


@final
@dataclass(frozen=True)
class _Dissection:
    """Takes one definition apart.

    Args:
        columns, sketcher: those of the site.
        subject: as in :class:`Part`.
        rows: the mask of the rows that count.
        selects: whether the definition serves to select the cohort, so that a condition which is NULL counts as false.
    """

    columns: StudyColumns
    sketcher: Sketcher
    subject: str
    rows: Array
    selects: bool

    def list_parts(self, definition: Definition) -> Iterator[Part]:
        """Yield the parts of the definition's expression, the outermost first."""
        expression = definition.expression
        yield from self._describe(expression, "inner" if self.selects else "result")

        for subexpression in _list_subexpressions(expression):
            yield from self._describe(subexpression, "inner")

        for name in expression.columns:
            if not self.columns.is_variable(name):
                yield from self._describe_column(name, "stored", self.columns.read(name))

    def _describe(self, expression: Expression, role: Role) -> Iterator[Part]:
        if expression.column is not None:  # another name for a column computes nothing
            return

        column = self.columns.compute(expression)
        if expression.tree.type != "boolean":
            yield from self._describe_column(expression.text, role, column)
            return

        is_true = column.valid & (column.values == 1)
        is_false = ~is_true if self.selects else column.valid & ~is_true
        yield from self._describe_rows(expression.text, role, is_true)
        yield from self._describe_rows(f"NOT ({expression.text})", role, is_false)

    def _describe_column(self, text: str, role: Role, column: Column) -> Iterator[Part]:
        values = np.where(self.rows, column.to_float64(), np.nan)
        levels = np.unique(values[~np.isnan(values)])

        # The rare values of a computed number, such as an age in decades, are no sets that its author chose.
        is_categorical = column.kind == "string" or role == "stored"
        if len(levels) <= (_MAX_LEVELS if is_categorical else 2):
            for level in levels:
                label = repr(column.categories[int(level)]) if column.kind == "string" else f"{level:g}"
                yield from self._describe_rows(f"({text}) = {label}", role, values == level)

        if column.kind != "string":
            magnitudes = None if role == "stored" else tally_magnitudes(values, self.columns.table.persons)
            yield Part(
                self.subject, text, role, self.sketcher.sketch_values(values), magnitudes, is_of_cohort=not self.selects
            )

    def _describe_rows(self, text: str, role: Role, mask: Array) -> Iterator[Part]:
        if not mask[self.rows].all():  # otherwise it is the cohort or the whole table again
            yield Part(
                self.subject, text, role, self.sketcher.sketch_rows(mask & self.rows), is_of_cohort=not self.selects
            )


def _list_subexpressions(expression: Expression) -> list[Expression]:
    """Return the distinct operations below an expression's own that read a column."""
    subexpressions = []
    for node in walk(expression.tree):
        if not isinstance(node, Call) or node is expression.tree:
            continue
        try:
            subexpressions.append(Expression.from_tree(node))
        except ExpressionError:  # an interval of months has no value of its own
            continue

    return [subexpression for subexpression in dict.fromkeys(subexpressions) if subexpression.columns]
