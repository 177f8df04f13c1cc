"""Typed tables: a file's own columns, before imputation, encoding and scaling."""

from hansa.core.table.column import Column, ColumnKind
from hansa.core.table.reading import Reading
from hansa.core.table.study_outline import ComparedLabel, StudyOutline
from hansa.core.table.table import IN_COHORT, Attrition, ColumnError, Table

__all__ = [
    "IN_COHORT",
    "Attrition",
    "Column",
    "ColumnError",
    "ColumnKind",
    "ComparedLabel",
    "Reading",
    "StudyOutline",
    "Table",
]
