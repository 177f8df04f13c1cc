"""Finds the columns that are not what a study's definitions expect, in a form that may leave a site.

The sentences of :mod:`hansa.core.study.problems` quote cells, so only the data's owner sees them. A *fault* names only a column
of the plan and a kind, and a site reports it to the plan's author only if enough people have it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, Literal, NamedTuple, TypeAlias

from hansa.core.disclosure.tallies import count_people
from hansa.core.expressions import Expression
from hansa.core.expressions.evaluation import list_faults
from hansa.core.expressions.labels import expects_words
from hansa.core.expressions.tree import Name, walk
from hansa.core.study.definitions import Definition, fold_name
from hansa.core.study.links import Link
from hansa.core.study.selection import add_variables
from hansa.core.study.study import Study
from hansa.core.study.unlisted import find_unlisted
from hansa.core.table import Column, Table
from hansa.core.table.column import Mask

FaultKind: TypeAlias = Literal["unconverted", "never equal", "unlisted", "ambiguous"]

_DESCRIPTIONS: Final[dict[FaultKind, str]] = {
    "unconverted": "an expression cannot convert values of {}, and treats them as NULL, so a CASE gives them its ELSE",
    "never equal": "an expression compares {} with words, but the column holds numbers or dates, so it never matches",
    "unlisted": "{} has values that its recoding does not list, which become missing",
    "ambiguous": "an expression must choose between the value labels of {} and its codes, which give different results",
}
FAULT_KINDS: Final = tuple(_DESCRIPTIONS)
"""Messages number the kinds, so their order cannot change."""


class ColumnFault(NamedTuple):
    """A column or variable in which at least the required number of people have a kind of fault."""

    column: str
    kind: FaultKind


def describe_fault(kind: FaultKind, column: str) -> str:
    """Return the clause that describes a fault.

    >>> describe_fault("unlisted", "sex")
    'sex has values that its recoding does not list, which become missing'
    """
    return _DESCRIPTIONS[kind].format(column)


def find_study_faults(study: Study, table: Table, *, min_people: int = 1) -> list[ColumnFault]:
    """Return the faults of all definitions of a study, in a source's table without the study's variables."""
    table = add_variables(study.variables, table)

    faults = []
    earlier: set[str] = set()
    for index, definition in enumerate((*study.variables, *study.cohort)):
        is_criterion = index >= len(study.variables)
        faults += find_faults(definition, table, earlier, is_criterion=is_criterion, min_people=min_people)
        if not is_criterion:
            earlier.add(fold_name(definition.name))
    return list(dict.fromkeys(faults))


def find_faults(
    definition: Definition, table: Table, variables: Collection[str], *, is_criterion: bool, min_people: int
) -> list[ColumnFault]:
    """Return the faults of one definition.

    Args:
        definition: a variable or a criterion.
        table: the rows, with all variables of the study.
        variables: the folded names of those that the definition sees. Any other name is that of a stored column.
        is_criterion: whether its value is used as a condition.
        min_people: the number of people who must have a fault.
    """
    stored = table.without_variables()

    def read_column(name: str) -> Column:
        source = table if fold_name(name) in variables else stored
        return source[source.resolve(name)]

    # Of a link's expressions, only `around` reads this table. The others read the linked one, and are checked at the end.
    link = definition.link
    expression = definition.expression if link is None else link.around
    masks: dict[ColumnFault, Mask] = {}
    if expression is not None:
        derived = [name for name in expression.columns if fold_name(name) in variables]
        masks = _mark_faults(expression, read_column, is_condition=is_criterion, variables=derived)

    # A value that a recoding cannot convert is also missing from its list, so such a value is reported only as unlisted.
    if definition.recoded:
        (name,) = definition.expression.columns
        masks = {fault: rows for fault, rows in masks.items() if fault.kind == "ambiguous"}
        masks[ColumnFault(name, "unlisted")] = find_unlisted(read_column(name), definition.recoded)

    faults = [fault for fault, rows in masks.items() if count_people(table.persons, rows) >= min_people]
    return faults if link is None else [*faults, *_find_linked_faults(link, table, min_people)]


def _find_linked_faults(link: Link, table: Table, min_people: int) -> Iterator[ColumnFault]:
    from hansa.core.study.link_evaluation import select_linked_rows  # few plans need it

    rows = table.linked[link.table].read(link.columns)
    selected = select_linked_rows(link, rows)
    for expression, source in ((link.where, rows), (link.value, selected), (link.time, selected)):
        if expression is None or not len(source):
            continue

        columns = {name: source[source.resolve(name)] for name in expression.columns}
        masks = _mark_faults(expression, columns.__getitem__, is_condition=expression is link.where)
        for fault, mask in masks.items():
            if count_people(source.persons, mask) >= min_people:
                yield fault._replace(column=f"{link.table}.{fault.column}")


def _mark_faults(
    expression: Expression, read_column: Callable[[str], Column], *, is_condition: bool, variables: Sequence[str] = ()
) -> dict[ColumnFault, Mask]:
    """Return the rows of each fault. One in a part of the expression is blamed on every column that this part reads."""
    masks: dict[ColumnFault, Mask] = {}
    for kind, part, rows in list_faults(expression, read_column, is_condition=is_condition, variables=variables):
        for name in dict.fromkeys(node.name for node in walk(part) if isinstance(node, Name)):
            # In `crp = '<5' OR crp < 5`, the first test never matches at a site that has only numbers, yet the result is
            # right. So "never equal" is a fault only if the expression tests the column against words and nothing else.
            if kind != "never equal" or expects_words(expression, name):
                fault = ColumnFault(name, kind)
                masks[fault] = masks.get(fault, False) | rows
    return masks
