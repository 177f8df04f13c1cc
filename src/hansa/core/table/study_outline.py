"""The names and labels in a plan's cohort, variables and codebook, as a query needs them.

The outline follows from the plan alone and holds no data, so the server and all parties have the same. Its terms are these:

- A *stored column* is a column of a party's own table, such as ``sex``.
- A *variable* is a column that the plan computes, such as ``is_female``, defined as ``sex = 'F'``.
- A *criterion* is a named condition on rows, such as ``age >= 18``. The *cohort* is the rows that meet all criteria.
- A *label* is a literal value of a column, such as ``'F'``. A site may spell it differently, so an answer reports how many
  sites lack it.
- The *codebook* is the plan's description of the stored columns, which may list their categories.
- A *selection* is a criterion that a query adds to run on a part of the cohort, such as one group of ``by="sex"``.
- A *folded name* is case-folded and has single spaces, because names that differ only in those respects mean the same column.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, final

from hansa.core.table.monomials import Monomial


class ComparedLabel(NamedTuple):
    """A label with which a criterion or a variable compares a column.

    Args:
        column, label: as the expression spells them.
        is_variable: whether the name refers to a variable. If not, it refers to a stored column, even if a later variable
            has the same name.
    """

    column: str
    label: str | float
    is_variable: bool


class OutlinedDefinition(NamedTuple):
    """A criterion or a variable, which each site checks against its own columns.

    Args:
        definition: the :class:`~hansa.core.study.Definition`, whose package builds on this one.
        is_criterion: whether it selects rows.
        variables: the folded names of the variables that it can read.
        readers: the folded names of the variables that depend on it, with its own; None if the cohort does.
    """

    definition: Any
    is_criterion: bool
    variables: frozenset[str]
    readers: frozenset[str] | None


@final
@dataclass(frozen=True, slots=True)
class StudyOutline:
    """The names and labels that a plan gives outside its query.

    Args:
        criteria: the names of the plan's criteria and then of the selections, in the order in which they apply.
        compared_labels: the labels with which the criteria and variables compare a column.
        label_readers: pairs of a compared label and the folded names of the variables that depend on it. Such a label matters
            only to a query that reads one of them, or its column. A label on which the cohort depends has no pair, because it
            matters to every query.
        categories: a pair (column, label) for each category that the codebook lists.
        has_expressions: whether there is any criterion, selection or variable.
        selections: the number of selections at the end of ``criteria``.
        strings: the string literals in the variables' definitions. They include the categories that a variable can take.
        sources: pairs of a variable and the stored columns that it reads, directly or through other variables. All names
            are folded.
        has_optional_columns: whether the plan lets some sites lack a column.
        monomials: pairs of a variable's folded name and its form, which is None unless it is a unit conversion or a ratio.
        definitions: the variables, the criteria and the queries' ``where``.
        group_columns: the columns of those selections that are one group of a query's ``by``.
    """

    criteria: tuple[str, ...] = ()
    compared_labels: tuple[ComparedLabel, ...] = ()
    label_readers: tuple[tuple[ComparedLabel, frozenset[str]], ...] = field(default=(), kw_only=True)
    categories: tuple[tuple[str, str], ...] = ()
    has_expressions: bool = False
    selections: int = 0
    strings: tuple[str, ...] = ()
    sources: tuple[tuple[str, tuple[str, ...]], ...] = ()
    has_optional_columns: bool = False
    monomials: tuple[tuple[str, Monomial | None], ...] = field(default=(), kw_only=True)
    definitions: tuple[OutlinedDefinition, ...] = field(default=(), kw_only=True)
    group_columns: tuple[str, ...] = field(default=(), kw_only=True)

    def add_selection(self, label: str) -> StudyOutline:
        """Return the outline with one more selection, which messages call ``label``."""
        return replace(self, criteria=(*self.criteria, label), has_expressions=True, selections=self.selections + 1)
