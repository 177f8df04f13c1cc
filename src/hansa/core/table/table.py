"""A table of typed columns, each of which is converted when it is first read."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Final, Protocol, final

import numpy as np

from hansa.core.table.column import Column
from hansa.core.table.matrices import SMALL_TABLE_ROWS, MatrixCache, NumericMatrix, SourceMatrix
from hansa.core.tensor import Array
from hansa.errors import DataError, nearest

IN_COHORT: Final = -1
"""The entry of :attr:`Attrition.excluded_by` for a row that meets every criterion."""
LINKED_ROWS: Final = "(rows)"
"""Stands among a linked table's columns for the rows themselves, which a count reads even if it names no column."""
OPTIONAL_HINT: Final = "if only some sites have it, list it in the plan's optional_columns"
"""The remedy for a column that a site lacks."""
_BLOCK_CELLS: Final = 1 << 18
"""A source's matrix is read in blocks of about this many values, so that it is never copied as a whole."""


class ColumnError(DataError):
    """A query names a column that a party lacks, or that has the wrong type.

    Args:
        public: the fault. It quotes only the plan.
        hint: the remedy, which may name the party's other columns.
    """

    def __init__(self, public: str, hint: str = "") -> None:
        super().__init__(f"{public}; {hint}" if hint else public)
        self.public = public


@final
@dataclass(frozen=True, slots=True, eq=False)
class Attrition:
    """How a plan's criteria narrowed one party's rows to its cohort.

    Args:
        criteria: the names of the criteria, in the order in which they apply.
        before: all rows of the party, with the plan's variables.
        excluded_by: for each row of ``before``, the index of the first criterion that it fails, or :data:`IN_COHORT`.
    """

    criteria: tuple[str, ...]
    before: Table
    excluded_by: Array

    def count_remaining(self) -> list[int]:
        """Return the number of rows that were read, followed by the number that remain after each criterion."""
        failures = self.excluded_by[self.excluded_by != IN_COHORT]
        excluded = np.bincount(failures, minlength=len(self.criteria))
        remaining = len(self.before) - np.cumsum(excluded)
        return [len(self.before), *remaining.tolist()]


class LinkedTable(Protocol):
    """A further table of a site, whose rows belong to the persons of its main table.

    Attributes:
        main_persons: after :meth:`read`, the person of each row of the main table's source.
        results: a cache for the variables that were computed from it.
    """

    main_persons: Array
    results: dict[object, Column]

    @property
    def digest(self) -> str:
        """A digest of its content."""

    def read(self, columns: Collection[str] | None) -> Table:
        """Return it with the values of at least these columns, or of all, and with the numbers of ``main_persons``."""

    def require_single_rows(self) -> Array:
        """Return each row's person, after checking that nobody has several rows."""


@final
class Table:
    """Named, typed columns of equal length.

    >>> table = Table({"age": Column.from_numbers(np.array([63.0, np.nan, 41.0]))}, 3)
    >>> table.names, table.take(np.array([2, 1]))["age"].to_list()
    (('age',), [41, None])

    Args:
        columns: each column, or a function that returns it. A column that cannot be parsed thus raises only if it is read.
        size: the number of rows.
        target, weight: the columns that the source names as its target and its sample weights; empty for none.
        threshold: the value above which the source counts a target as 1, if it binarizes the target.
        ordinal: the declared categories, in code order, of the target and of columns that the source encodes as ordinal.
        infers_ordinal: whether the source numbers the categories of its other string columns too, in sorted order.
        auxiliary: the party, weight and split columns, which are never features.
        ids: the names of the source's ID columns, which are not among ``columns``.
        outcomes: the event and exposure columns, which belong to the target.
        omitted: the source's columns that are not among ``columns``, each with the option that omits it.
        absent: the plan's optional columns that the source lacks. They are among ``columns``, without any value.
        matrix: another way to read those of ``columns`` that the source holds as one matrix.

    Attributes:
        peers: the tables of all parties, if they were read separately in one process.
        linked: the linked tables, by name.
        hidden: the columns that a query may not name.
        source_key: an object that is the same for all selections of one source's rows.
        attrition: how the plan's criteria selected these rows; None if the plan has no criteria.
        variables: the names of the columns that the plan derived. Its author chose their values as a function of each row.
    """

    __slots__ = (
        "__weakref__",
        "_columns",
        "_matrices",
        "_persons",
        "_rows",
        "_size",
        "_source_columns",
        "_source_matrix",
        "_source_size",
        "absent",
        "attrition",
        "auxiliary",
        "hidden",
        "ids",
        "infers_ordinal",
        "linked",
        "omitted",
        "ordinal",
        "outcomes",
        "peers",
        "source_key",
        "target",
        "threshold",
        "untyped",
        "variables",
        "weight",
    )

    def __init__(
        self,
        columns: Mapping[str, Column | Callable[[], Column]],
        size: int,
        *,
        target: str = "",
        weight: str = "",
        threshold: float | None = None,
        ordinal: Mapping[str, tuple[str, ...]] | None = None,
        infers_ordinal: bool = False,
        auxiliary: frozenset[str] = frozenset(),
        ids: tuple[str, ...] = (),
        outcomes: frozenset[str] = frozenset(),
        omitted: Mapping[str, str] | None = None,
        absent: frozenset[str] = frozenset(),
        matrix: SourceMatrix | None = None,
    ) -> None:
        self._columns = dict(columns)  # shared with selections of rows, so each column is converted once
        self._source_columns = self._columns  # those before any variable
        self._source_matrix = matrix
        self._source_size = size
        self._matrices = MatrixCache(size)  # shared with every selection that shares the columns
        self.source_key = object()

        # The selected rows of the source; None for all.
        self._rows: Array | None = None
        self._size = size

        self._persons: Array | None = None

        self.target = target
        self.weight = weight
        self.threshold = threshold
        self.ordinal = ordinal or {}
        self.infers_ordinal = infers_ordinal
        self.auxiliary = auxiliary
        self.ids = ids
        self.outcomes = outcomes
        self.omitted = omitted or {}
        self.absent = absent
        self.hidden: frozenset[str] = frozenset()
        self.linked: Mapping[str, LinkedTable] = {}
        self.peers: tuple[Table, ...] = ()
        self.attrition: Attrition | None = None
        self.variables: frozenset[str] = frozenset()
        self.untyped: frozenset[str] = frozenset()  # the variables that take their values from a table without rows

    def __len__(self) -> int:
        return self._size

    def __copy__(self) -> Table:
        # Each party's selection of rows is a copy, and the default way to make one takes several times as long.
        duplicate = object.__new__(Table)
        for name, value in zip(_COPIED_SLOTS, _read_copied_slots(self), strict=True):
            setattr(duplicate, name, value)
        return duplicate

    def __repr__(self) -> str:
        return f"<Table: {len(self):,} rows, {len(self._columns):,} columns>"

    def resolve(self, name: str) -> str:
        """Return the table's spelling of a column name, ignoring case and whitespace if only one column matches."""
        if name in self._columns:
            return name
        key = name.casefold().split()
        matches = [column for column in self._columns if column.casefold().split() == key]
        return matches[0] if len(matches) == 1 else name

    def __contains__(self, name: object) -> bool:
        return name in self._columns

    def __getitem__(self, name: str) -> Column:
        """Return a column.

        Raises:
            DataError: there is no such column, or its cells cannot be parsed.
        """
        column = self._columns.get(name)
        if column is None:
            raise ColumnError(f"the table has no column {name!r}", f"{nearest(name, self._columns)} ({OPTIONAL_HINT})")

        if not isinstance(column, Column):
            column = column()
            self._columns[name] = column

        return column if self._rows is None else column.take(self._rows)

    def read_once(self, name: str) -> Column:
        """Return a column without keeping its converted values, so that a pass over all columns needs the memory of one."""
        stored = self._columns[name]
        column = stored if isinstance(stored, Column) else stored()
        return column if self._rows is None else column.take(self._rows)

    def read_source_matrix(self, names: Iterable[str]) -> Iterator[tuple[list[str], Array]]:
        """Yield those of some columns that the source holds as a matrix, and leave out the others.

        Each block is a list of names with their float64 values, of shape (rows, names) and with NaN for a missing value.
        """
        matrix = self._source_matrix
        if matrix is None:
            return

        held = [name for name in names if name in matrix.positions and name not in self.variables]
        width = max(1, _BLOCK_CELLS // max(1, self._source_size))
        for start in range(0, len(held), width):
            block = held[start : start + width]
            values = matrix.read([matrix.positions[name] for name in block])
            yield block, values if self._rows is None else values[self._rows]

    def request_matrix(self, names: tuple[str, ...]) -> NumericMatrix | None:
        """Return columns of the whole source as a matrix, which :attr:`source_rows` index; None if that saves no time."""
        if self._size > SMALL_TABLE_ROWS or len(names) < 2:
            return None

        # Queries are checked on tables without rows, which must not cause a copy of the whole source.
        matrices = self._matrices if self._size else self._matrices.without_rows
        return matrices.request(names, self._read_source_column)

    def _read_source_column(self, name: str) -> Column | None:
        return self.take_all()[name] if name in self._columns else None

    @property
    def names(self) -> tuple[str, ...]:
        """The column names, in the file's order."""
        return tuple(self._columns)

    @property
    def persons(self) -> Array | None:
        """A non-negative integer per row that identifies its person; None if each row is one person."""
        if self._persons is None or self._rows is None:
            return self._persons
        return self._persons[self._rows]

    @property
    def source_rows(self) -> Array:
        """The index of each row in the source."""
        return np.arange(self._size) if self._rows is None else self._rows

    def with_persons(self, persons: Array) -> Table:
        """Return the table with :attr:`persons`, which is given for all rows of the source."""
        identified = copy.copy(self)
        identified._persons = persons
        return identified

    def with_variables(self, variables: Mapping[str, Callable[[], Column]]) -> Table:
        """Return the table with a plan's variables, each given for all rows of the source. One may replace a column."""
        # The other columns are read through this table, so that each is still converted only once.
        source = self.take_all()
        columns = {name: partial(source.__getitem__, name) for name in self._columns}

        extended = copy.copy(self)
        extended._columns = {**columns, **variables}
        extended._matrices = MatrixCache(self._source_size)
        extended.variables = self.variables | frozenset(variables)

        # What the source says of a column does not describe the variable that replaces it.
        extended.ordinal = {name: order for name, order in self.ordinal.items() if name not in variables}
        extended.omitted = {name: option for name, option in self.omitted.items() if name not in variables}
        if self.target in variables:
            extended.threshold = None
        return extended

    def with_codes(self, names: Collection[str]) -> Table:
        """Return the table with the codes of some labelled columns. The variables that read them stay as they are."""
        source = self.take_all()
        columns = {name: partial(source.__getitem__, name) for name in self._columns}

        recoded = copy.copy(self)
        recoded._columns = {**columns, **{name: source[name].to_codes() for name in names}}
        recoded._matrices = MatrixCache(self._source_size)
        recoded.ordinal = {name: order for name, order in self.ordinal.items() if name not in names}
        if self.attrition is not None:
            recoded.attrition = replace(self.attrition, before=self.attrition.before.with_codes(names))
        return recoded

    def with_empty_columns(self, names: Iterable[str]) -> Table:
        """Return a source's table with a column of missing values for each of these names that it lacks."""
        lacking = [name for name in names if self.resolve(name) not in self]
        if not lacking:  # adding variables takes time for each column of the table
            return copy.copy(self)

        make_empty = partial(Column.from_numbers, np.broadcast_to(np.nan, self._source_size))
        extended = self.with_variables(dict.fromkeys(lacking, make_empty))
        extended._source_columns = extended._columns
        extended.variables = self.variables
        return extended

    def with_derived_column(self, name: str, values: Array) -> Table:
        """Return the table with a variable that is given for the selected rows alone, with NaN for a missing value."""
        source_values = np.full(self._source_size, np.nan)
        source_values[self.source_rows] = values
        return self.with_variables({name: partial(Column.from_numbers, source_values, "real")})

    def with_weights(self, name: str, weights: Array) -> Table:
        """Return the table with other sample weights for the selected rows, in a new column of this name."""
        weighted = self.with_derived_column(name, weights)
        weighted.weight = name
        return weighted

    def without_variables(self) -> Table:
        """Return the same rows with the source's own columns, including those that a variable replaces."""
        source = copy.copy(self)
        source._columns = self._source_columns
        source._matrices = MatrixCache(self._source_size)
        source.variables = frozenset()
        return source

    def with_target(self, target: str) -> Table:
        """Return the table with another target than the one that its source names."""
        if target == self.target:
            return self

        retargeted = copy.copy(self)
        retargeted.target = target
        retargeted.threshold = None
        retargeted.outcomes = frozenset()
        return retargeted

    def select_cohort(self, criteria: tuple[str, ...], excluded_by: Array) -> Table:
        """Return the rows that no criterion excludes, with their :attr:`attrition`."""
        cohort = self.take(np.flatnonzero(excluded_by == IN_COHORT))
        cohort.attrition = Attrition(criteria, self, excluded_by)
        return cohort

    def narrow_cohort(self, criterion: str, is_kept: Array) -> Table:
        """Return the rows that also meet a further criterion, which is added to their :attr:`attrition`."""
        attrition = self.attrition or Attrition((), self, np.full(len(self), IN_COHORT))
        excluded_by = attrition.excluded_by.copy()
        excluded_by[attrition.excluded_by == IN_COHORT] = np.where(is_kept, IN_COHORT, len(attrition.criteria))

        narrowed = self.take(np.flatnonzero(is_kept))
        narrowed.attrition = Attrition((*attrition.criteria, criterion), attrition.before, excluded_by)
        return narrowed

    def take(self, rows: Array) -> Table:
        """Select rows by their indices, without copying a column."""
        selected = copy.copy(self)
        selected._rows = np.asarray(rows, np.intp) if self._rows is None else self._rows[rows]
        selected._size = len(rows)
        return selected

    def take_all(self) -> Table:
        """Return all rows of the source, including those that a selection left out."""
        whole = copy.copy(self)
        whole._rows = None
        whole._size = self._source_size
        return whole

    def hide_auxiliary(self) -> Table:
        """Return the table with its auxiliary columns hidden, as a node offers it."""
        offered = copy.copy(self)
        offered.hidden = self.auxiliary
        return offered

    def with_classes(self, classes: tuple[str, ...]) -> Table:
        """Return the table with a declared order of its target's classes."""
        declared = copy.copy(self)
        declared.ordinal = {**self.ordinal, self.target: classes}
        return declared

    def count_categories(self, name: str) -> Counter[str]:
        """Count a string column's categories in the whole source, and in the sources of its peers."""
        counts = Counter[str]()
        for table in self.peers or (self,):
            if name not in table:
                continue
            column = table.take_all()[name]
            if column.categories:
                totals = np.bincount(column.values[column.valid], minlength=len(column.categories))
                counts.update(dict(zip(column.categories, totals.tolist(), strict=True)))
        return counts


_COPIED_SLOTS: Final = tuple(name for name in Table.__slots__ if name != "__weakref__")
_read_copied_slots: Final = attrgetter(*_COPIED_SLOTS)
