"""What a query needs to know of its plan's cohort, variables and codebook. It is public, so the server has it too."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import NamedTuple, final


class ComparedLabel(NamedTuple):
    """A value with which a criterion or a variable compares a column.

    Args:
        column, label: as the expression spells them.
        is_variable: whether the name refers to a variable. If not, it refers to the party's own column, even if a variable
            replaces that later.
    """

    column: str
    label: str | float
    is_variable: bool


@final
@dataclass(frozen=True, slots=True)
class StudyOutline:
    """The names and labels that a plan gives outside its query.

    Args:
        criteria: the names of the cohort's criteria, in the order in which they apply.
        compared_labels: the labels in the criteria and variables.
        label_readers: each of them on which the cohort does not depend, with the folded names of the variables that do.
        categories: each (column, label) that the codebook lists as a category or a class.
        has_expressions: whether the plan has any criterion or variable.
        selections: how many of the last ``criteria`` are not the plan's, but select the rows of a part of a compound query.
        strings: the text literals of the variables, among which are the categories that they assign.
        sources: each variable with the stored columns from which it is computed, all by their folded names.
        has_optional_columns: whether the plan lets some sites lack a column.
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

    def add_selection(self, label: str) -> StudyOutline:
        """Return the outline for a part that sees only some of the cohort's rows."""
        return replace(self, criteria=(*self.criteria, label), has_expressions=True, selections=self.selections + 1)
