"""Applies a study to a typed table: adds its variables, and selects its cohort.

Every value depends on its own row alone. The result is therefore the same whether a table is divided among parties before
or afterwards, and one changed row changes at most one row of the cohort, as row-level differential privacy requires.
A variable from a linked table also depends on its person's rows there, and the unit of privacy is then the person.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import final

import numpy as np

from hansa.core import expressions
from hansa.core.study.definitions import Definition, fold_name
from hansa.core.study.study import Study
from hansa.core.table import IN_COHORT, Column, ColumnError, Table
from hansa.core.table.table import OPTIONAL_HINT
from hansa.core.tensor import Array
from hansa.errors import nearest


def select_cohort(study: Study, table: Table) -> Table:
    """Return the rows of a table that meet a study's criteria, with its variables and its target.

    >>> table = Table({"months": Column.from_numbers(np.array([60.0, 300.0, np.nan]))}, 3)
    >>> study = Study.from_dict({"cohort": {"adult": "age >= 18"}, "variables": {"age": "months / 12"}})
    >>> cohort = select_cohort(study, table)
    >>> cohort["age"].to_list(), cohort.attrition.count_remaining()
    ([25.0], [3, 1])

    Raises:
        ColumnError: a definition reads a column that the table lacks or hides, or redefines a reserved one.
    """
    return CohortSelector(study).select(table)


def restrict_study(study: Study, table: Table | None) -> Study:
    """Return the part of a vertical study that a party applies: the definitions whose columns its table offers.

    >>> table = Table({"age": Column.from_numbers(np.array([60.0]))}, 1)
    >>> study = Study.from_dict({"cohort": {"adult": "age >= 18", "paying": "bill > 0"}})
    >>> restrict_study(replace(study, is_vertical=True), table).to_dict()
    {'cohort': {'adult': 'age >= 18'}}
    """
    if not study.is_vertical:
        return study
    if table is None:
        return replace(study, cohort=(), variables=())

    visible = table.hide_auxiliary()
    offered = set(visible.names) - set(visible.hidden)

    def are_offered(names: Sequence[str]) -> bool:
        return offered.issuperset(map(visible.resolve, study.trace_columns(names)))

    return replace(
        study,
        cohort=tuple(criterion for criterion in study.cohort if are_offered(criterion.expression.columns)),
        variables=tuple(variable for variable in study.variables if are_offered([variable.name])),
    )


def list_unapplied(study: Study, table: Table | None) -> tuple[str, ...]:
    """Return the definitions that :func:`restrict_study` leaves to other parties, as in ``criterion 'adult'``."""
    applied = restrict_study(study, table)
    criteria = [f"criterion '{criterion.name}'" for criterion in study.cohort if criterion not in applied.cohort]
    variables = [f"variable '{variable.name}'" for variable in study.variables if variable not in applied.variables]
    return (*criteria, *variables)


def explain_unapplied(definition: str) -> str:
    """Return the error for a definition that :func:`list_unapplied` lists at every party."""
    return (
        f"no site holds all columns of the {definition}; correct their names, or write one definition for each site's"
        " columns. ID columns and those in drop= cannot be read"
    )


def add_variables(variables: Sequence[Definition], table: Table) -> Table:
    """Return the table with these variables. Each is computed for all rows of the source, when it is first read.

    One from a linked table is computed at once, so that no file is read in the middle of a run.

    Raises:
        ColumnError: a variable reads a column that the table lacks or hides, or redefines a reserved one.
    """
    if any(variable.link for variable in variables):
        from hansa.core.study.link_evaluation import read_linked_tables  # few plans need it

        read_linked_tables(variables, table)

    source = table.take_all()
    readers: dict[str, Callable[[], Column]] = {}
    untyped = table.untyped
    for variable in variables:
        _require_free_name(variable.name, table)

        # A variable sees the table as it is before its own definition.
        earlier = source.with_variables(readers)
        earlier.untyped = untyped

        # A variable that replaces a column takes that column's spelling, so that the table does not have both.
        name = earlier.resolve(variable.name)
        readers[name] = make_variable_reader(variable, earlier)
        if _is_untyped(variable, earlier):
            untyped |= {name}

    extended = table.with_variables(readers)
    extended.untyped = untyped
    return extended


def _is_untyped(variable: Definition, table: Table) -> bool:
    """Return whether a variable reads only linked tables without rows, which cannot tell dates from numbers or text."""
    if variable.link:
        return variable.link.take not in ("count", "exists") and not len(table.linked[variable.link.table].read(()))

    inputs = set(map(table.resolve, variable.expression.columns))
    return bool(inputs) and inputs <= table.untyped


def make_variable_reader(variable: Definition, table: Table) -> Callable[[], Column]:
    """Return the function that computes a variable for the rows of a table."""
    link = variable.link
    if link is None:
        read_column = make_column_reader(variable, "variable", table)
        derived = _list_derived(variable, table)
        return cache(partial(expressions.evaluate, variable.expression, read_column, len(table), variables=derived))

    from hansa.core.study.link_evaluation import evaluate_link

    around = make_variable_reader(Definition(variable.name, link.around), table)() if link.around else None
    column = evaluate_link(variable.name, link, table, around)
    return lambda: column


def find_exclusions(criteria: Sequence[Definition], table: Table) -> Array:
    """Return for each row the index of the first criterion that it fails, or ``IN_COHORT``. NULL counts as failing.

    Raises:
        ColumnError: a criterion reads a column that the table lacks or hides.
    """
    excluded_by = np.full(len(table), IN_COHORT, np.int16)

    # The criteria are applied from last to first, so that the first one that a row fails is written last.
    for index, criterion in reversed(list(enumerate(criteria))):
        read_column = make_column_reader(criterion, "criterion", table)
        derived = _list_derived(criterion, table)
        is_met = expressions.evaluate_condition(criterion.expression, read_column, len(table), variables=derived)
        excluded_by += ~is_met * (index - excluded_by)  # assigning through a mask is several times slower

    return excluded_by


def _list_derived(definition: Definition, table: Table) -> list[str]:
    """Return the names by which a definition reads typed variables, as opposed to the source's columns."""
    typed = table.variables - table.untyped
    return [name for name in definition.expression.columns if table.resolve(name) in typed]


def make_column_reader(definition: Definition, kind: str, table: Table) -> Callable[[str], Column]:
    """Return the function from which a definition gets its columns, after checking that the table offers them all.

    Args:
        definition: the definition.
        kind: what errors call it, such as "criterion".
        table: the table that it reads.
    """
    for name in definition.expression.columns:
        hint = definition.expression.suggest_quotes(name)
        require_column(name, table, f"the {kind} '{definition.name}' reads", hint)
    return lambda name: table[table.resolve(name)]


def offers_columns(table: Table, definition: Definition) -> bool:
    """Return whether a table has every column that a definition reads, and hides none of them."""
    names = map(table.resolve, definition.expression.columns)
    return all(name in table and name not in table.hidden for name in names)


def require_column(name: str, table: Table, subject: str, hint: str = "") -> str:
    """Return the table's spelling of a column's name. The error for a hidden column is that for an absent one.

    Args:
        name: the name as the plan writes it.
        table: the table.
        subject: the start of the error, such as "the target is".
        hint: the error's remedy; by default the nearest name.
    """
    resolved = table.resolve(name)
    if resolved in table and resolved not in table.hidden:
        return resolved

    offered = [column for column in table.names if column not in table.hidden]
    hint = hint or f"{nearest(name, offered)} ({OPTIONAL_HINT})"
    raise ColumnError(f"{subject} the column '{name}', which the table does not offer", hint)


def _require_free_name(name: str, table: Table) -> None:
    """Reject a variable that would replace a column through which the data's owner weights, splits or identifies rows."""
    reserved = {*table.auxiliary, *table.ids, table.weight}
    reserved |= {column for column, option in table.omitted.items() if option != "drop"}
    if fold_name(name) in map(fold_name, reserved):
        raise ColumnError(f"the variable '{name}' has the name of a column that the source reserves", "rename it")


@final
@dataclass(frozen=True, slots=True, eq=False)
class _StudySource:
    """All rows of a source with a study's variables, and the criterion that excludes each row."""

    table: Table
    excluded_by: Array


@final
class CohortSelector:
    """Selects a study's cohort from many parties' tables. Parties that share a source share its evaluation."""

    def __init__(self, study: Study) -> None:
        self._study = study
        self._sources: dict[object, _StudySource] = {}
        self._peers: tuple[Table, ...] = ()

    def select(self, table: Table) -> Table:
        """Do as :func:`select_cohort` does."""
        if not self._study:
            return table

        source = self._evaluate(table)
        rows = table.source_rows
        selected = source.table.take(rows)

        # Inferred categories are numbered over the tables of all parties, which must then have the variables too.
        if table.peers and not self._peers:
            self._peers = tuple(self._evaluate(peer).table for peer in table.peers)
        selected.peers = self._peers

        if not self._study.cohort:
            return selected

        criteria = tuple(criterion.name for criterion in self._study.cohort)
        return selected.select_cohort(criteria, source.excluded_by[rows])

    def _evaluate(self, table: Table) -> _StudySource:
        """Return the evaluation of the source from which a table's rows come."""
        key = (table.source_key, table.hidden, tuple(table.ordinal.items()))
        if key not in self._sources:
            extended = add_variables(self._study.variables, table.take_all())
            if self._study.target:
                extended = extended.with_target(require_column(self._study.target, extended, "the plan's target is"))
            self._sources[key] = _StudySource(extended, find_exclusions(self._study.cohort, extended))

        return self._sources[key]
