"""The criteria and labels of a plan, as its queries get them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.core.expressions import list_labels
from hansa.core.study import Study
from hansa.core.study.definitions import fold_name
from hansa.core.table import ComparedLabel, StudyOutline


def outline_study(study: Study, codebook: Mapping[str, Mapping[str, Any]]) -> StudyOutline:
    """Return the outline of a plan's study and codebook."""
    return StudyOutline(
        criteria=tuple(criterion.name for criterion in study.cohort),
        compared_labels=_list_compared_labels(study),
        categories=_list_categories(codebook),
        has_expressions=bool(study.cohort or study.variables),
        strings=tuple(sorted({text for variable in study.variables for text in variable.expression.strings})),
        sources=tuple(_trace_sources(study).items()),
    )


def _trace_sources(study: Study) -> dict[str, tuple[str, ...]]:
    """Return the stored columns that each variable reads, directly or through the variables before it."""
    sources: dict[str, tuple[str, ...]] = {}
    for variable in study.variables:
        names = map(fold_name, variable.expression.columns)
        columns = {column for name in names for column in sources.get(name, (name,))}
        sources[fold_name(variable.name)] = tuple(sorted(columns))
    return sources


def _list_compared_labels(study: Study) -> tuple[ComparedLabel, ...]:
    """Return the labels in a study's definitions. A variable sees the variables before it, and a criterion all of them."""
    labels = []
    for index, definition in enumerate((*study.variables, *study.cohort)):
        visible_variables = {fold_name(variable.name) for variable in study.variables[:index]}
        for column, label in list_labels(definition.expression):
            labels.append(ComparedLabel(column, label, is_variable=fold_name(column) in visible_variables))

    return tuple(dict.fromkeys(labels))


def _list_categories(codebook: Mapping[str, Mapping[str, Any]]) -> tuple[tuple[str, str], ...]:
    """Return a codebook's categories with their columns. An invalid entry is skipped, since reading the data reports it."""
    categories = []
    for column, entry in codebook.items():
        labels = entry.get("categories") if isinstance(entry, Mapping) else None
        if isinstance(labels, list | tuple):
            categories += [(column, str(label)) for label in labels]

    return tuple(categories)
