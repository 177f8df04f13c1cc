"""The sums by which an answer names the columns that some sites code differently than the plan expects.

There are two signs. An expression may meet values that it cannot use; see :mod:`hansa.core.study.faults`. Or a site may lack
a label of the plan. A small site often does, so that counts only if the site has *other values* instead: ones that the plan does
not name, and that no site with all the labels has. Either sign must rest on ``min_rows`` of a site's people.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple, cast, final

import numpy as np

from hansa.analytics.accounting.absent_labels import PlanLabel, describe_absent_labels
from hansa.analytics.factors.labels import format_level
from hansa.analytics.query import Sums
from hansa.analytics.table import Table
from hansa.analytics.value_filters import FILTER_SIZE, list_frequent_values, make_filter
from hansa.analytics.vectors import Shapes
from hansa.core.study.definitions import fold_name
from hansa.core.study.faults import FAULT_KINDS, ColumnFault, FaultKind, describe_fault, find_faults
from hansa.core.table import Column, ColumnError
from hansa.core.table.study_outline import OutlinedDefinition
from hansa.core.tensor import Array
from hansa.presentation.accounting import Accounting, CodingDoubt
from hansa.presentation.plain_words import CHECK_CODING

OTHER_VALUES: Final = "other values"
_FAULTS: Final = "@faults"
_UNNAMED_VALUES: Final = "@unnamed values"
_MAX_SET_BITS: Final = FILTER_SIZE // 4
"""A fuller filter would too often seem to hold a value that it does not, so it clears no site."""


class _ColumnKey(NamedTuple):
    """Identifies a column of which the plan names labels.

    Args:
        name: its name in the plan.
        is_replaced: whether it is a stored column that a variable of the same name replaces. The two have different values.
    """

    name: str
    is_replaced: bool


@final
@dataclass(frozen=True)
class CodingCheck:
    """One check of all sites' columns.

    Args:
        labels: the plan's labels.
        definitions: its variables and criteria.
    """

    labels: Sequence[PlanLabel]
    definitions: Sequence[OutlinedDefinition]

    @cached_property
    def _inputs(self) -> list[str]:
        """The columns and variables that the definitions read."""
        names = (name for outlined in self.definitions for name in outlined.definition.expression.columns)
        return list(dict.fromkeys(names))

    @cached_property
    def _positions(self) -> dict[_ColumnKey, list[int]]:
        """The positions of each column's labels in :attr:`labels`."""
        variables = {fold_name(outlined.definition.name) for outlined in self.definitions if not outlined.is_criterion}

        positions: dict[_ColumnKey, list[int]] = {}
        for position, label in enumerate(self.labels):
            is_replaced = label.origin == "column" and fold_name(label.column) in variables
            positions.setdefault(_ColumnKey(label.column, is_replaced), []).append(position)
        return positions

    @property
    def shapes(self) -> Shapes:
        """The shapes of the sums. The sites that lack none of a column's labels fill its first filter, and the rest its second."""
        return {
            _FAULTS: (len(self._inputs), len(FAULT_KINDS)),
            _UNNAMED_VALUES: (len(self._positions), 2, FILTER_SIZE),
        }

    def compute_sums(
        self,
        table: Table,
        label_rows: Mapping[int, Array],
        is_absent: Array,
        min_rows: int,
        names_read: Collection[str],
    ) -> dict[str, Array]:
        """Return a site's sums.

        Args:
            table: the site's cohort, which the query has already read.
            label_rows, is_absent: the rows of the labels that the site has checked, and its flags for those that it lacks.
            min_rows: the number of people on whom a sign must rest.
            names_read: the columns and variables that the query reads.
        """
        sums = {name: np.zeros(shape) for name, shape in self.shapes.items()}
        if not self.labels and not self.definitions:
            return sums

        source = table.before_criteria()
        for name, kind in self._find_faults(source, min_rows, names_read):
            sums[_FAULTS][self._inputs.index(name), FAULT_KINDS.index(kind)] = 1

        for index, positions in enumerate(self._positions.values()):
            checked = [position for position in positions if position in label_rows]
            if not checked:
                continue

            column = _read_column(source, self.labels[checked[0]])
            absent = [self.labels[position] for position in checked if is_absent[position]]
            undeclared = [label for label in absent if not _is_declared(label, column)]
            is_lacking = bool(undeclared)

            is_named = np.logical_or.reduce([label_rows[position] for position in checked])
            unnamed = replace(column, valid=column.valid & ~is_named)
            values = list_frequent_values(unnamed, source.persons, min_rows)

            # A site with all the labels vouches for its values in both spellings, since another may have only the codes.
            # The codes of a lacking site would look like further values that nobody else has.
            if not is_lacking and column.shows_labels:
                values += list_frequent_values(unnamed.to_codes(), source.persons, min_rows)
            sums[_UNNAMED_VALUES][index, int(is_lacking)] = make_filter(values)

        return sums

    def _find_faults(self, source: Table, min_rows: int, names_read: Collection[str]) -> list[ColumnFault]:
        """Return the faults of the definitions on which the query depends."""
        read = set(map(fold_name, names_read))

        faults = []
        for definition, is_criterion, variables, dependent_variables in self.definitions:
            # None means that the cohort depends on the definition. Otherwise the query must read one of those variables.
            is_needed = dependent_variables is None or not dependent_variables.isdisjoint(read)
            if not is_needed:
                continue

            # A study's own variables exist only in its cohort. Any number serves to check the columns beside them.
            table = source.to_typed()
            for name in definition.expression.columns:
                if fold_name(name) in variables and table.resolve(name) not in table:
                    table = table.with_derived_column(name, np.full(len(table), 0.5))

            try:
                faults += find_faults(definition, table, variables, is_criterion=is_criterion, min_people=min_rows)
            except ColumnError:  # `where` may read a model's predictions, which no site codes itself
                continue
        return faults

    def list_doubts(self, total: Sums) -> list[CodingDoubt]:
        """Return the doubts, from the sum of :meth:`compute_sums`."""
        doubts = []
        for column, sites_by_kind in zip(self._inputs, np.rint(total[_FAULTS]).astype(int).tolist(), strict=True):
            doubts += [
                CodingDoubt(column, kind, sites)
                for kind, sites in zip(FAULT_KINDS, sites_by_kind, strict=True)
                if sites
            ]

        # A fault says more precisely what is wrong with a column.
        explained = {fold_name(doubt.column) for doubt in doubts}
        for (column, _), (complete, lacking) in zip(self._positions, np.rint(total[_UNNAMED_VALUES]), strict=True):
            # A bit is foreign if no site with all the labels has set it. A filter that is too full vouches for no bit.
            is_too_full = np.count_nonzero(complete) > _MAX_SET_BITS
            is_foreign = (complete == 0) | is_too_full

            # A site adds at most 1 to each bit, so the largest sum is a lower bound on the sites with foreign values.
            sites = int(lacking[is_foreign].max(initial=0))
            if sites and fold_name(column) not in explained:
                doubts.append(CodingDoubt(column, OTHER_VALUES, sites))
        return doubts


def _read_column(source: Table, label: PlanLabel) -> Column:
    if label.origin in ("column", "variable"):
        return source.read_operand(label.column, is_variable=label.origin == "variable")

    # The indicator sex=F is split into the column sex and the label F. If the table has no such column, the whole name is
    # read, since it may be an alias, or a column with a = of its own, such as "age>=65".
    if label.origin == "indicator" and source.to_typed().resolve(label.column) not in source.to_typed():
        return source.read_column(f"{label.column}={label.label}")
    return source.read_column(label.column)


def _is_declared(label: PlanLabel, column: Column) -> bool:
    """Return whether a site's file lists a label among the column's value labels, so that it is merely rare there."""
    if column.labelled is None:
        return False

    text = format_level(label.label)
    return column.labelled.dictionary.is_label(text) or column.labelled.dictionary.is_code(text)


def describe_doubts(accounting: Accounting, min_rows: int) -> list[str]:
    """Return the remarks on the columns that some sites seem to code differently."""
    remarks = []
    for doubt in accounting.coding_doubts:
        if doubt.kind == OTHER_VALUES:
            absent = [label for label in accounting.absent_labels if label.column == doubt.column]
            remarks += describe_absent_labels(absent, accounting.sites, min_rows)
        else:
            fault = describe_fault(cast("FaultKind", doubt.kind), doubt.column)
            remarks.append(f"At {doubt.sites} of {accounting.sites} sites, {fault}{CHECK_CODING}")
    return remarks
