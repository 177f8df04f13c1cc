"""The criteria and labels of a plan, as its queries get them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.core import expressions
from hansa.core.expressions.tree import Call, Constant, Name, Node
from hansa.core.study import Definition, Study
from hansa.core.study.definitions import fold_name
from hansa.core.table import ComparedLabel, StudyOutline
from hansa.core.table.monomials import STORED_COLUMN, Monomial, combine_monomials
from hansa.core.table.study_outline import OutlinedDefinition


def outline_study(study: Study, codebook: Mapping[str, Mapping[str, Any]]) -> StudyOutline:
    """Return the outline of a plan's study and codebook."""
    readers = _trace_labels(study)
    return StudyOutline(
        criteria=tuple(criterion.name for criterion in study.cohort),
        compared_labels=tuple(readers),
        label_readers=tuple((label, names) for label, names in readers.items() if names is not None),
        categories=_list_categories(codebook),
        has_expressions=bool(study.cohort or study.variables),
        has_optional_columns=bool(study.optional_columns),
        strings=tuple(sorted({text for variable in study.variables for text in variable.expression.strings})),
        sources=tuple(_trace_sources(study).items()),
        monomials=tuple(_trace_monomials(study).items()),
        definitions=_outline_definitions(study),
    )


def _outline_definitions(study: Study) -> tuple[OutlinedDefinition, ...]:
    """Return the variables and then the criteria, each with the variables that it sees and those that depend on it."""
    needs: dict[str, set[str]] = {}

    def trace(definition: Definition) -> set[str]:
        return {name for column in definition.expression.columns for name in needs.get(fold_name(column), ())}

    for variable in study.variables:
        needs[fold_name(variable.name)] = {fold_name(variable.name), *trace(variable)}
    in_cohort = {name for criterion in study.cohort for name in trace(criterion)}

    names = list(needs)
    outlined = []
    for index, (name, variable) in enumerate(zip(names, study.variables, strict=True)):
        readers = None if name in in_cohort else frozenset(other for other in names if name in needs[other])
        outlined.append(OutlinedDefinition(variable, False, frozenset(names[:index]), readers))

    outlined += [OutlinedDefinition(criterion, True, frozenset(names), None) for criterion in study.cohort]
    return tuple(outlined)


def _trace_sources(study: Study) -> dict[str, tuple[str, ...]]:
    """Return the stored columns that each variable reads, directly or through the variables before it."""
    sources: dict[str, tuple[str, ...]] = {}
    for variable in study.variables:
        names = map(fold_name, variable.expression.columns)
        columns = {column for name in names for column in sources.get(name, (name,))}
        sources[fold_name(variable.name)] = tuple(sorted(columns))
    return sources


def _trace_monomials(study: Study) -> dict[str, Monomial | None]:
    """Return the form of each variable in terms of the stored columns."""
    forms: dict[str, Monomial | None] = {}

    def find_form(node: Node) -> Monomial | None:
        match node:
            case Name():
                return forms.get(fold_name(node.name), STORED_COLUMN)
            case Constant(value=int() | float() as number):
                return Monomial(scale=number)
            case Call():
                return combine_monomials(node.operation, list(map(find_form, node.operands)))
        return None

    for variable in study.variables:
        forms[fold_name(variable.name)] = find_form(variable.expression.tree) if variable.link is None else None
    return forms


def _trace_labels(study: Study) -> dict[ComparedLabel, frozenset[str] | None]:
    """Return the labels in a study's definitions, each with the variables that depend on it, or None if the cohort does.

    A variable sees the variables before it, and a criterion all of them.
    """
    labels: list[ComparedLabel] = []
    by_variable: dict[str, set[ComparedLabel]] = {}
    in_cohort: set[ComparedLabel] = set()
    for index, definition in enumerate((*study.variables, *study.cohort)):
        own = [
            ComparedLabel(column, label, is_variable=fold_name(column) in by_variable)
            for column, label in expressions.list_labels(definition.expression)
        ]
        inherited = [label for name in definition.expression.columns for label in by_variable.get(fold_name(name), ())]

        labels += own
        if index < len(study.variables):
            by_variable[fold_name(definition.name)] = {*own, *inherited}
        else:
            in_cohort.update(own, inherited)

    readers = {label: frozenset(name for name, used in by_variable.items() if label in used) for label in labels}
    return {label: None if label in in_cohort else names for label, names in readers.items()}


def _list_categories(codebook: Mapping[str, Mapping[str, Any]]) -> tuple[tuple[str, str], ...]:
    """Return a codebook's categories with their columns. An invalid entry is skipped, since reading the data reports it."""
    categories = []
    for column, entry in codebook.items():
        labels = entry.get("categories") if isinstance(entry, Mapping) else None
        if isinstance(labels, list | tuple):
            categories += [(column, str(label)) for label in labels]

    return tuple(categories)
