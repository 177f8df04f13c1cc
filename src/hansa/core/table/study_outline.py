"""What a query needs to know of its plan's cohort, variables and codebook. It is public, so the server has it too."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final


@final
@dataclass(frozen=True, slots=True)
class StudyOutline:
    """The names and labels that a plan gives outside its query.

    Args:
        criteria: the names of the cohort's criteria, in the order in which they apply.
        compared_labels: each (column, label) that a criterion or a variable compares.
        categories: each (column, label) that the codebook lists as a category or a class.
    """

    criteria: tuple[str, ...] = ()
    compared_labels: tuple[tuple[str, str], ...] = ()
    categories: tuple[tuple[str, str], ...] = ()

    def __bool__(self) -> bool:
        return bool(self.criteria or self.compared_labels or self.categories)
