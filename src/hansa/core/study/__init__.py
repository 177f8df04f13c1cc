"""A study's cohort and variables: their definitions, and their application to a table."""

from hansa.core.study.definitions import Definition, parse_definitions
from hansa.core.study.problems import find_study_problems
from hansa.core.study.selection import (
    CohortSelector,
    add_variables,
    explain_unapplied,
    find_exclusions,
    list_unapplied,
    restrict_study,
    select_cohort,
)
from hansa.core.study.study import STUDY_KEYS, Study, parse_study

__all__ = [
    "STUDY_KEYS",
    "CohortSelector",
    "Definition",
    "Study",
    "add_variables",
    "explain_unapplied",
    "find_exclusions",
    "find_study_problems",
    "list_unapplied",
    "parse_definitions",
    "parse_study",
    "restrict_study",
    "select_cohort",
]
