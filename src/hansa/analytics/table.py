"""A party's rows as queries read them, by column name.

A query names a stored column, the target by its alias :data:`TARGET`, or ``COLUMN=CATEGORY`` for the 0/1 indicator of a
category. :meth:`Table.read_column` resolves the name, and :meth:`Table.columns` also converts the values to numbers.

Two things shape the code throughout. First, only a tabular source has typed columns. For any other, ``_table`` is None,
and the columns are taken from the shard's features. Second, DP noise is calibrated to the effect of one row, so with
``noisy`` no single row may cause an error or change how the others are read.
"""

from __future__ import annotations

import dataclasses
import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime
from functools import lru_cache, partial
from typing import Final, TypeAlias, TypeVar, cast, final

import numpy as np
from msgspec.structs import replace

from hansa.analytics import row_cache
from hansa.analytics.spelling_rules import SpellingRule, choose_rule, find_other_spellings, holds_flags, make_key
from hansa.core.disclosure import OutputChecker
from hansa.core.disclosure.supports import CohortRows
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Examples, Shard, weights_of
from hansa.core.table import Attrition, Column, ColumnError, Reading, StudyOutline
from hansa.core.table import Table as TypedTable
from hansa.core.table.matrices import SMALL_TABLE_ROWS, NumericMatrix
from hansa.core.tensor import Array
from hansa.errors import DataError, nearest

Label: TypeAlias = bool | int | float | str | date
"""A value of a column, as a plan gives it."""

TARGET: Final = "target"
"""Another name for a data source's target. Classes are read as their indices, unless their names are numeric."""

PERSON: Final = "person"
"""As a model's cluster, the person column, whose own name an analyst cannot see and may differ between sites."""
SITE: Final = "@site"
"""The name of a column that holds the party's name in every row. Reading it needs the party's permission."""
SITE_ALIAS: Final = "site"
"""Another name for :data:`SITE`, unless the table has a column of this name."""
WEIGHT: Final = "@weight"
"""The name of the column of sample weights in a view that a compound query makes of a table."""

_Value = TypeVar("_Value")

_MAX_EXACT_FLOAT32: Final = 2**24
"""Above this, float32 cannot hold every integer."""
_MAX_EXACT_FLOAT64: Final = 2**53
_MAX_COMPARISONS: Final = 2**20
"""Up to this number of pairs of a value and an edge, comparing them all is faster than a search for each column."""
_MAX_FEATURES_PER_NAME: Final = 32
"""Features are read together from whole rows, which does not pay if a query names a smaller share of them."""
_MAX_VALUE: Final = 1e50
_MAX_WEIGHT: Final = 1e16
"""The sums of larger values, and the tallies of larger weights, could not be encoded."""
_SECONDS_PER_DAY: Final = 86400
_WHY_OMITTED: Final = {
    "person": "the option person names it as the identifier of people, so it only serves to count them",
    "ids": "the option ids names it as an identifier, so it only serves to match rows",
    "drop": "the option drop removes it",
}


def round_to_float32(values: Sequence[float]) -> Array:
    """Round a plan's numbers to float32, the precision of features, so that equality tests match."""
    return np.array(values, np.float32).astype(np.float64)


def _parse_numbers(strings: Sequence[str]) -> Array | None:
    """Parse strings as numbers; return None if any is not a finite number.

    >>> _parse_numbers(["1", "2", "5"]).tolist(), _parse_numbers(["1", "late"])
    ([1.0, 2.0, 5.0], None)
    """
    try:
        values = np.array(strings, np.float64)
    except ValueError:
        return None
    return values if values.size and np.isfinite(values).all() else None


@final
class Table(CohortRows):
    """All rows of one party, both training and test.

    A tabular source is read as its file has it, before imputation, encoding and scaling. Other data is read as features.

    >>> from hansa.data import IID, arrays
    >>> data = arrays([[63.0, 1.0], [41.0, 0.0]], [1, 0], features=["age", "sex"]).partition(IID(), parties=1, test=0.0)
    >>> sorted(Table(data.shard(0)).columns(["age", "target"]).tolist())
    [[41.0, 0.0], [63.0, 1.0]]

    Args:
        shard: the party's local data.
        noisy: whether row-level DP noise will be added to the sums.
        spelling_rules: for each column whose categories the parties compare by hash, which spellings are one category.
        position: the party's index in the run's roster.
        study: the outline of the plan's study, whose codebook may order categories.
        site: the party's name.

    Attributes:
        inferred: the columns read so far as indices of undeclared categories, each with the count of its rarest one.
    """

    def __init__(
        self,
        shard: Shard,
        *,
        noisy: bool = False,
        spelling_rules: Mapping[str, SpellingRule] | None = None,
        position: int = 0,
        study: StudyOutline | None = None,
        site: str = "",
    ) -> None:
        self.position = position
        self._site = site
        self._spelling_rules = spelling_rules or {}
        self._study = study or StudyOutline()
        self._shard = shard
        self._noisy = noisy
        self._table = shard.table
        self._columns: dict[str, Column] = {}  # the cache of read_column
        self._has_number: dict[tuple[str, ...], Array] = {}  # the cache of find_numbers
        self._matrices: dict[tuple[str, ...], NumericMatrix] = {}  # the cache of _request_matrix

        # Reading a column has the side effect of recording how it was read: its name, the order of its categories if
        # they were read as indices, and whether that order was inferred from the rows.
        self._names_read: set[str] = set()
        self._orders: dict[str, tuple[str, ...]] = {}
        self.inferred: dict[str, int] = {}
        self._unrecorded: frozenset[str] = frozenset()  # the columns of with_columns, which are none of the party's

    @property
    def noisy(self) -> bool:
        """Whether row-level DP noise will be added to the sums."""
        return self._noisy

    @property
    def excludes_invalid_rows(self) -> bool:
        """Whether an invalid value counts as missing, because an error would tell that this site has such a row."""
        checker = self._shard.output_checker
        return checker is not None and checker.check_inference and checker.min_rows > 1

    def drop_out_of_range(self, values: Array) -> Array:
        """Overwrite infinite and enormous values with NaN if the site excludes invalid rows, and return the array."""
        if self.excludes_invalid_rows:
            values[(values >= _MAX_VALUE) | (values <= -_MAX_VALUE)] = np.nan
        return values

    def drop_rare_errors(self, values: Array, is_valid: Array) -> Array:
        """Return a column with NaN for its invalid values, if the site excludes those and few people have one.

        Many invalid values mean that the column has another coding. They stay, so that the query reports it.
        """
        checker = self._shard.output_checker
        if checker is None or not self.excludes_invalid_rows:
            return values

        is_invalid = ~is_valid & ~np.isnan(values)
        is_rare = count_people(self.persons, is_invalid) < checker.min_rows
        return np.where(is_invalid, np.nan, values) if is_rare else values

    def check_weights(self, weights: Array, name: str) -> Array:
        """Return the weights from a column, with 0 for an invalid one if the site excludes invalid rows.

        Raises:
            DataError: it does not, and a weight is missing, negative or infinite.
        """
        if self.excludes_invalid_rows:
            return np.where((weights >= 0) & (weights < _MAX_WEIGHT), weights, 0.0)
        if not (np.isfinite(weights) & (weights >= 0)).all():
            raise DataError(f"the weights in column '{name}' must be finite and non-negative")
        return weights

    @property
    def reading(self) -> Reading:
        """How the columns have been read so far."""
        weighted = self.weights is not None
        return Reading(self._names_read, self._orders, weighted)

    @property
    def checker(self) -> OutputChecker | None:
        """The site's own output checker; None if it has no rules of its own."""
        return self._shard.output_checker

    def excuse_site_term(self) -> None:
        """Record that the site was read only to adjust a model for it. If the policy allows that, it is no output per site."""
        checker = self.checker
        if checker is not None and checker.allows_site_terms and not checker.allows_per_site_output:
            self._names_read.discard(SITE)

    def is_target(self, name: str) -> bool:
        """Return whether ``name`` denotes the source's target."""
        table = self._table
        if table is None:
            return name == TARGET
        return table.resolve(name) == table.target or (name == TARGET and name not in table)

    def is_person(self, name: str) -> bool:
        """Return whether ``name`` denotes the source's person column, which can be read only as :attr:`persons`."""
        if name == PERSON and self.persons is not None and name not in self.to_typed():
            return True

        omitted = {} if self._table is None else self._table.omitted
        spellings = [column.casefold().split() for column, option in omitted.items() if option == "person"]
        return name.casefold().split() in spellings

    def is_site(self, name: str) -> bool:
        """Return whether ``name`` denotes the party's name. A stored column called ``site`` hides the alias."""
        if name != SITE_ALIAS:
            return name == SITE

        if self._table is None:
            is_stored = name in self._shard.features
        else:
            stored_name = self._table.resolve(name)
            is_stored = stored_name in self._table and stored_name not in self._table.hidden

        # The parties compare their orders before a run, which finds out if only some of them store such a column.
        if not is_stored:
            self._orders[SITE_ALIAS] = (SITE,)
        return not is_stored

    def __len__(self) -> int:
        if self._table is None:
            return len(self._shard.train) + len(self._shard.test)
        return len(self._table)

    def without_rows(self) -> Table:
        """Return a table with the same columns and no rows.

        Its columns keep their types and categories, so whatever is checked on it still depends on the rows.
        """
        empty = self._shard.train.subset(np.arange(0))
        table = None if self._table is None else self._table.take(np.arange(0))
        return Table(replace(self._shard, train=empty, test=empty, table=table), noisy=self._noisy)

    def with_columns(self, columns: Mapping[str, Array]) -> Table:
        """Return the table with further columns of numbers. What is read from it is recorded in this one's :attr:`reading`."""
        typed = self.to_typed()
        for name, values in columns.items():
            typed = typed.with_derived_column(name, values)

        extended = Table(replace(self._shard, table=typed), noisy=self._noisy, study=self._study, site=self._site)
        extended._names_read = self._names_read
        extended._orders = self._orders
        extended._unrecorded = self._unrecorded | frozenset(columns)
        return extended

    def remember(self, kind: str, key: object, compute: Callable[[], _Value]) -> _Value:
        """Return what ``compute`` reads from this table, or what it gave for the same rows in an earlier round.

        Args:
            kind: names the function.
            key: equals that of an earlier call only if ``compute`` would give the same. The caller must not change the result.
            compute: the function.
        """
        if self._table is None:
            return compute()

        full_key = (key, self._spelling_rules, self._site, self._noisy, self._study, self.checker)
        entries = row_cache.get_entries(self._table, kind)
        for entry in list(entries):
            if entry.key == full_key:
                self._names_read.update(entry.names_read)
                self._orders.update(entry.orders)
                self.inferred.update(entry.inferred)
                return cast(_Value, entry.value)

        value = compute()
        names_read = frozenset(self._names_read)
        entries.append(row_cache.Entry(full_key, value, names_read, dict(self._orders), dict(self.inferred)))
        return value

    def to_typed(self) -> TypedTable:
        """Return the typed columns. A source that is not tabular gets them from its features, target and weights."""
        if self._table is not None:
            return self._table

        shard = self._shard
        target = TARGET if shard.train.labelled else ""
        names = [*shard.features, target] if target else shard.features
        columns = {name: partial(Table(shard).read_column, name) for name in names}
        class_order = {target: shard.classes} if shard.classes else None
        typed = TypedTable(columns, len(self), target=target, ordinal=class_order)

        return typed if self.weights is None else typed.with_weights(WEIGHT, self.weights)

    @property
    def attrition(self) -> Attrition | None:
        """How the plan's criteria selected these rows; None if it has no criteria."""
        return None if self._table is None else self._table.attrition

    def number_rows(self) -> Array:
        """Return each row's position among these rows in the party's file, which a split for training has shuffled."""
        if self._table is None:
            return np.arange(len(self))

        positions = np.empty(len(self), np.intp)
        positions[self._table.source_rows.argsort()] = np.arange(len(self))
        return positions

    def before_criteria(self) -> Table:
        """Return all rows that the party read, including those that the plan's criteria exclude."""
        if self.attrition is None:
            return self
        shard = replace(self._shard, table=self.attrition.before)
        return Table(shard, noisy=self._noisy, spelling_rules=self._spelling_rules)

    def read_operand(self, name: str, *, is_variable: bool) -> Column:
        """Return a column as an expression of the plan's study has read it: a variable, or else the party's own column."""
        assert self._table is not None
        table = self._table if is_variable else self._table.without_variables()
        return table[table.resolve(name)]

    def is_variable(self, name: str) -> bool:
        """Return whether a name denotes a column that the plan derives."""
        return self._table is not None and self._resolve(name) in self._table.variables

    def is_absent(self, name: str) -> bool:
        """Return whether a name denotes one of the plan's optional columns that this party lacks."""
        return self._table is not None and self._resolve(name) in self._table.absent

    def has_read(self, name: str) -> bool:
        """Return whether a stored column has been read so far."""
        return self._resolve(name) in self._names_read

    def is_indicator(self, name: str) -> bool:
        """Return whether a name denotes the indicator ``COLUMN=CATEGORY``. A stored column's name may contain ``=`` too."""
        return self._table is not None and "=" in name and self._resolve(name) not in self._table

    def _resolve(self, name: str) -> str:
        """Return the stored name of a column, which a plan may spell differently or call by the target's alias."""
        if self._table is None:
            return name
        return self._table.target if self.is_target(name) else self._table.resolve(name)

    @property
    def persons(self) -> Array | None:
        """A non-negative integer per row that identifies its person; None if each row is one person."""
        return None if self._table is None else self._table.persons

    @property
    def weights(self) -> Array | None:
        """The source's sample weights, float64 of shape (rows,); None if it has none.

        Raises:
            DataError: as :meth:`check_weights`.
        """
        if self._table is None:
            return weights_of([self._shard.train, self._shard.test])
        if not self._table.weight:
            return None

        self._names_read.add(self._table.weight)
        weights = self._to_numbers(self._table.weight, self._table[self._table.weight])
        return self.check_weights(weights, self._table.weight)

    def get_classes(self, name: str) -> tuple[str, ...]:
        """Return the source's classes in code order if ``name`` is its target and holds strings; else nothing."""
        if not self.is_target(name) or self.read_column(name).kind != "string":
            return ()

        # `ordinal` has the declared order of each column's categories.
        declared = None if self._table is None else self._table.ordinal.get(self._table.target)
        return declared or self._shard.classes

    def get_declared_order(self, name: str) -> tuple[str, ...]:
        """Return a column's levels, lowest first, as the plan's codebook and then the source declare them."""
        stored_name = self._resolve(name)
        in_codebook = tuple(label for column, label in self._study.categories if self._resolve(column) == stored_name)
        in_source = () if self._table is None else self._table.ordinal.get(stored_name, ())
        return tuple(dict.fromkeys((*in_codebook, *in_source, *self.read_column(name).order)))

    def make_keys(self, name: str, texts: Sequence[str]) -> list[str]:
        """Return the keys by which the parties compare these spellings of a column's categories."""
        rule = self._spelling_rules.get(name, SpellingRule.EXACT)
        if rule == SpellingRule.UNDECIDED:
            rule = choose_rule(self.read_column(name).categories)
        return [make_key(text, rule) for text in texts]

    def read_keys(self, name: str) -> Column:
        """Return a column with the keys of its categories in their place, and in their order, so that it can be hashed."""
        column = self.read_column(name)
        if self._spelling_rules.get(name) == SpellingRule.BOOLEAN and holds_flags(column):
            return Column("string", np.where(column.valid, column.values, 0), column.valid, ("false", "true"))
        return dataclasses.replace(column, categories=tuple(self.make_keys(name, column.categories)))

    def read_column(self, name: str) -> Column:
        """Return a column with its own type. ``COLUMN=CATEGORY`` is the indicator of a category.

        Raises:
            DataError: the party has no column of that name.
        """
        if name not in self._columns:
            self._columns[name] = self._select_column(name)
        return self._columns[name]

    def _select_column(self, name: str) -> Column:
        """Read a stored column, the target under its alias, or the indicator ``COLUMN=CATEGORY``."""
        if self.is_site(name):
            self._names_read.add(SITE)
            return Column("string", np.zeros(len(self), np.int32), np.ones(len(self), bool), (self._site,))

        table = self._table
        if table is None:
            return self._read_untyped(name)
        if name in table:
            return self._read_stored(name)

        if name == TARGET and table.target:
            target = self._read_stored(table.target)
            if table.threshold is None:
                return target
            # The source binarizes its target.
            return Column("integer", (target.values > table.threshold).astype(np.int64), target.valid)

        name = self._expand_target_alias(name)
        categorical = self._find_indicator_column(name)
        if table.resolve(name) in table or not categorical:
            return self._read_stored(name)  # raises if there is no such column
        return self._read_indicator(categorical, category=name.removeprefix(f"{categorical}="))

    def _expand_target_alias(self, name: str) -> str:
        """Replace the alias in ``target=CATEGORY`` by the stored column's name. Any other name is returned unchanged."""
        table = self._table
        assert table is not None

        # A stored column called "target" hides the alias, and a binarized target differs from its stored column.
        has_target_alias = TARGET not in table and table.target and table.threshold is None
        if has_target_alias and name.startswith(f"{TARGET}="):
            return table.target + name.removeprefix(TARGET)
        return name

    def _find_indicator_column(self, name: str) -> str:
        """Return the ``COLUMN`` of ``COLUMN=CATEGORY``, or an empty string. Both parts may contain ``=``."""
        assert self._table is not None
        for index, char in enumerate(name):
            if char == "=" and self._table.resolve(name[:index]) in self._table:
                return name[:index]
        return ""

    def _read_indicator(self, name: str, category: str) -> Column:
        """Return the 0/1 indicator of a category. The category ``missing`` includes the rows without a value."""
        valid = self._read_stored(name).valid
        matches = self.matches(name, category)
        if category == "missing":
            return Column.from_numbers(~valid | matches)
        return Column("integer", matches.astype(np.int64), valid)

    def _read_stored(self, name: str) -> Column:
        """Read a column of a tabular source, and record that it was read."""
        assert self._table is not None
        name = self._table.resolve(name)
        if name in self._table.hidden:
            raise ColumnError(
                f"the column {name!r} is this node's party, weight or split column, which no query may read"
            )

        if name not in self._table:
            _require_not_omitted(name, self._table.omitted)

        column = self._table[name]
        if name not in self._unrecorded:
            self._names_read.add(name)
        return column

    def _read_untyped(self, name: str) -> Column:
        """Read a feature or the target of a source that is not tabular."""
        shard = self._shard
        parts = [part for part in (shard.train, shard.test) if len(part)]
        if not parts:  # An empty part still has the right dtype.
            parts = [shard.train]

        if name in shard.features:
            self._names_read.add(name)
            return self._read_feature(name, parts)
        if name != TARGET or not shard.train.labelled:
            raise ColumnError(f"the table has no column {name!r}", nearest(name, [*shard.features, TARGET]))

        self._names_read.add(name)
        y = np.concatenate([part.y for part in parts])
        if not shard.classes:
            return Column.from_numbers(y)
        return Column.from_strings(np.array(shard.classes)[y].tolist(), np.ones(len(y), bool))

    def _read_feature(self, name: str, parts: Sequence[Examples]) -> Column:
        """Read one feature from the training and test examples in ``parts``."""
        index = self._shard.features.index(name)
        values = np.concatenate([part.read_by(lambda x, _: x[:, index]).x for part in parts])
        if values.dtype != np.float32:
            return Column.from_numbers(values)

        if not self._noisy and (np.abs(values) > _MAX_EXACT_FLOAT32).any():
            raise DataError(
                f"the column '{name}' is kept only in float32, which has rounded its values above 2^24; query the"
                " source itself, or write a stored population again with hansa partition"
            )
        return Column("real", values, ~np.isnan(values))

    def round(self, values: Sequence[float], column: str = "") -> Array:
        """Return a plan's numbers in the precision of a column, so that comparisons with its rows are exact."""
        is_float32 = self._table is None or (column and self.read_column(column).values.dtype == np.float32)
        return round_to_float32(values) if is_float32 else np.array(values, np.float64)

    def locate(self, name: str, edges: Sequence[float | str]) -> Array:
        """Return each row's bin: how many of the increasing ``edges`` are at most its value, or -1 if that is missing.

        An edge is a number, the digits of a large integer, or an ISO 8601 date.

        Raises:
            DataError: the column holds strings, or an edge is a date and the column holds none.
        """
        column = self.read_column(name)
        numbers = [_parse_value(edge, column) if isinstance(edge, str) else edge for edge in edges]
        if any(map(math.isnan, numbers)):
            if self._is_untyped(name):
                return np.full(len(self), -1)
            raise ColumnError(
                f"the column {name!r} holds no dates, but the query's edges are dates", "set parse_dates="
            )

        if column.kind == "integer":  # float64 cannot tell integers above 2^53 apart
            # An integer reaches an edge if it reaches the edge's ceiling. No int64 reaches an edge above its range.
            int64 = np.iinfo(np.int64)
            bounds = [max(math.ceil(number), int64.min) for number in numbers if number < int64.max + 1]
            bins = np.searchsorted(np.array(bounds, np.int64), column.values, side="right")
        else:
            bins = np.searchsorted(self.round(numbers, name), self._to_numbers(name, column), side="right")

        return np.where(column.valid, bins, -1)

    def _is_untyped(self, name: str) -> bool:
        """Return whether a column may have no type here, because it is absent or may be derived from an absent one."""
        lacks_columns = self._table is not None and bool(self._table.absent)
        return self.is_absent(name) or (lacks_columns and self.is_variable(name))

    def locate_each(self, names: Sequence[str], edges: Array) -> Array:
        """Return :meth:`locate` of several columns, shape (rows, len(names)); ``edges`` has a row of numbers for each."""
        matrix = self._request_matrix(names) if len(self) * edges.size <= _MAX_COMPARISONS else None
        if matrix is not None and not matrix.other_positions:
            values = self.columns(names)
            if not (np.abs(values) >= _MAX_EXACT_FLOAT64).any():
                rounded_edges = edges.copy()
                rounded_edges[matrix.is_float32] = edges[matrix.is_float32].astype(np.float32)
                bins = (values >= rounded_edges.T[:, None, :]).sum(axis=0)
                return np.where(np.isnan(values), -1, bins)

        return np.column_stack([self.locate(name, row) for name, row in zip(names, edges.tolist(), strict=True)])

    def matches(self, name: str, value: str | float) -> Array:
        """Return the mask of the rows in which a column equals ``value``: a string, a number or an ISO 8601 date."""
        column = self.read_column(name)
        keys = self.read_keys(name) if name in self._spelling_rules else None

        mask: Array
        entries = set[int]() if column.labelled is None else column.labelled.dictionary.match([value]).entries[0]
        is_spelled_alike = value in column.categories
        if column.labelled is not None and not is_spelled_alike and (entries or not isinstance(value, str)):
            mask = column.labelled.find_first([entries], unmatched=1) == 0
        elif keys is not None and keys.kind == "string" and isinstance(value, str):
            (key,) = self.make_keys(name, [value])
            mask = np.isin(keys.values, [code for code, text in enumerate(keys.categories) if text == key])
        elif column.kind == "string" and isinstance(value, str):
            mask = np.isin(column.values, self._find_categories(column, value))
        elif column.kind == "string":
            mask = self._to_numbers(name, column) == value
        else:
            number = _parse_value(value, column) if isinstance(value, str) else value
            if column.kind == "integer" and float(number).is_integer():
                number = int(number)
            if self._table is None:  # features have the precision of float32
                mask = column.values == np.float32(number)
            else:
                mask = column.values == number

        return mask & column.valid

    def _find_categories(self, column: Column, value: str) -> list[int]:
        """Return the codes of the categories that ``value`` names. Spelling matters only among categories that differ in it."""
        key = value.casefold()
        if key in ("true", "false", "yes", "no"):
            texts = [text for text in column.categories if text.casefold() == key]
        else:
            texts = [text for text in column.categories if text == value]

        # Under DP, one row's spelling must not decide whether other rows match.
        if not texts and not self._noisy:
            texts = find_other_spellings(value, column.categories)
        return [column.categories.index(text) for text in texts]

    def columns(self, names: Sequence[str]) -> Array:
        """Return columns in the order of ``names``, float64 of shape (rows, len(names)), with NaN for missing values.

        Raises:
            DataError: the party has no column of that name, or it holds strings.
        """
        values, unread = self._read_together(names)
        for index in unread:
            values[:, index] = self._to_numbers(names[index], self.read_column(names[index]))
        return self.drop_out_of_range(values)

    def find_numbers(self, names: Sequence[str]) -> Array:
        """Return the read-only mask of the values of :meth:`columns` that are not missing.

        Raises:
            DataError: as :meth:`columns`.
        """
        names = tuple(names)
        has_number = self._has_number.get(names)
        if has_number is not None:
            return has_number

        if len(self) <= SMALL_TABLE_ROWS:
            has_number = ~np.isnan(self.columns(names))
        else:  # one column at a time takes an eighth of the memory
            has_number = np.empty((len(self), len(names)), bool, order="F")
            for index, name in enumerate(names):
                has_number[:, index] = ~np.isnan(self.columns([name])[:, 0])

        has_number.flags.writeable = False
        self._has_number[names] = has_number
        return has_number

    def find_dates(self, names: Sequence[str]) -> Array:
        """Return the mask of the named columns that hold dates."""
        is_date = np.zeros(len(names), bool)
        unread: Sequence[int] = range(len(names))

        matrix = self._request_matrix(names)
        if matrix is not None:
            is_date[:] = matrix.is_date
            unread = matrix.other_positions
        elif self._table is None:
            _, unread = self._read_together(names)  # no feature is a date

        for index in unread:
            is_date[index] = self.read_column(names[index]).kind == "date"
        return is_date

    def _read_together(self, names: Sequence[str]) -> tuple[Array, Sequence[int]]:
        """Return the array for :meth:`columns`, and the positions of the columns that must still be read one by one."""
        if self._table is None:
            features = self._read_small_features(names)
            if features is not None:
                return features, ()
        else:
            matrix = self._request_matrix(names)
            if matrix is not None:
                return matrix.values.take(self._table.source_rows, axis=0), matrix.other_positions

        return np.empty((len(self), len(names))), range(len(names))

    def _request_matrix(self, names: Sequence[str]) -> NumericMatrix | None:
        """Return the source's matrix of some columns, and record that they were read; None if it has none, or may not serve."""
        names = tuple(names)
        matrix = self._matrices.get(names)
        if matrix is not None:
            return matrix

        table = self._table
        if table is None or (table.hidden and not table.hidden.isdisjoint(names)):
            return None

        matrix = table.request_matrix(names)
        if matrix is None or SITE in matrix.names:
            return None

        self._names_read.update(matrix.names - self._unrecorded)
        self._matrices[names] = matrix
        return matrix

    def _read_small_features(self, names: Sequence[str]) -> Array | None:
        """Read several float32 features of a few rows at once; None if :meth:`_read_feature` must read or refuse each."""
        parts = [part for part in (self._shard.train, self._shard.test) if len(part)]
        if not parts or len(self) > SMALL_TABLE_ROWS or len(names) * _MAX_FEATURES_PER_NAME < len(self._shard.features):
            return None

        indices = _locate_features(tuple(self._shard.features), tuple(names))
        if indices is None:
            return None

        values = np.concatenate([part.x.take(indices, axis=1) for part in parts])
        if values.dtype != np.float32 or values.ndim != 2 or (np.abs(values) > _MAX_EXACT_FLOAT32).any():
            return None

        self._names_read.update(names)
        return values.astype(np.float64)

    def _to_numbers(self, name: str, column: Column) -> Array:
        """Return a column as float64. Strings are read as booleans, as numbers, or as indices of ordered categories.

        In the last case, the order is recorded for :attr:`reading`.
        """
        if column.kind != "string":
            return column.to_float64()
        if not column.categories:
            # The parties compare their orders, so one that lacks the column reports the declared order too.
            has_order = self.is_absent(name) and self._resolve(name) in self.to_typed().ordinal
            if has_order and (order := self._resolve_order(name, column)):
                self._orders[name] = order
            return column.to_float64()

        words = [text.lower() for text in column.categories]
        if set(words) <= {"false", "true"} and not self._noisy:  # under DP one other word must not decide the type
            return _map_categories(column, np.array([word == "true" for word in words]))

        if column.shows_labels and self.holds_only_labels(name):
            codes = column.to_codes()
            if codes.kind != "string":
                return codes.to_float64()

        order = self._resolve_order(name, column)
        has_numeric_categories = not order
        if has_numeric_categories:
            return _map_categories(column, np.array(column.categories, np.float64))

        self._orders[name] = order
        index_in_order = {text: index for index, text in enumerate(order)}
        category_numbers = np.array([index_in_order.get(text, np.nan) for text in column.categories])

        # The plan may choose the order, so an error would tell its author whether some row has another category.
        unlisted = [text for text in column.categories if text not in index_in_order]
        if unlisted:
            warnings.warn(
                f"the column '{name}' holds the category '{unlisted[0][:60]}', which its classes or codebook do not list;"
                " it is read as a missing value",
                stacklevel=2,
            )
        return _map_categories(column, category_numbers)

    def holds_only_labels(self, name: str) -> bool:
        """Return whether a column shows value labels that have no numeric reading, so that only its codes are numbers."""
        table = self._table
        column = self.read_column(name)
        if table is None or not column.shows_labels or self.is_target(name):
            return False

        is_ordinal = table.infers_ordinal or name in table.ordinal
        are_booleans = {text.lower() for text in column.categories} <= {"false", "true"} and not self._noisy
        return not is_ordinal and not are_booleans and _parse_numbers(column.categories) is None

    def _resolve_order(self, name: str, column: Column) -> tuple[str, ...]:
        """Return the categories of a string column in code order; empty if they are numbers and stand for themselves.

        The order is the declared one. Without one, the target's classes, and other categories if the source allows it,
        follow the source's levels or are sorted, and the column is recorded in :attr:`inferred`.
        """
        table = self._table
        is_target = self.is_target(name)
        if table is None:
            classes = self._shard.classes
            return classes if _parse_numbers(classes) is None else ()

        if is_target:
            name = table.target
        declared = table.ordinal.get(name, ())

        # A feature with a declared order is read as indices even if its categories look like numbers.
        may_be_numeric = is_target or not declared
        if may_be_numeric and _parse_numbers([*declared, *column.categories]) is not None:
            return ()

        if declared:
            return declared
        if not (is_target or table.infers_ordinal):
            raise ColumnError(
                f"the column '{name}' holds strings, not numbers; for one category, write '{name}=CATEGORY'"
            )

        counts = table.count_categories(name)
        self.inferred[name] = min(counts.values())

        # As in training, a target has only the classes that occur, and a feature has all levels of its source.
        levels = [level for level in column.order if level in counts or not is_target]
        return tuple(dict.fromkeys((*levels, *sorted(counts))))

    def limited(self, names: Sequence[str], low: Sequence[float], high: Sequence[float]) -> Array:
        """Return columns as :meth:`columns` does, clipped to [low, high] if DP noise will be added.

        Without noise nothing is clipped, because a sum clipped to a narrow range would count the rows outside it, even
        one.
        """
        values = self.columns(names)
        return values.clip(low, high) if self._noisy else values


@lru_cache(maxsize=16)
def _locate_features(features: tuple[str, ...], names: tuple[str, ...]) -> Array | None:
    """Return the index of each name among the features; None unless there are some, and each denotes a feature."""
    if not names or SITE in names or not set(names) <= set(features):
        return None
    return np.array([features.index(name) for name in names])


def _require_not_omitted(name: str, omitted: Mapping[str, str]) -> None:
    """Raise ``ColumnError`` if a name denotes a column that an option of the source hides, or one of its indicators."""
    before_category, _, _ = name.partition("=")
    spellings = [name.casefold().split(), before_category.casefold().split()]

    for column, option in omitted.items():
        if column.casefold().split() in spellings:
            raise ColumnError(f"no query may read the column {column!r}", _WHY_OMITTED[option])


def _map_categories(column: Column, numbers: Array) -> Array:
    """Replace each row's category by its entry in ``numbers``, and a missing value by NaN."""
    return np.where(column.valid, numbers[column.values], np.nan)


def _parse_value(text: str, column: Column) -> float:
    """Parse a plan's value for a numeric or date column; NaN, which equals nothing, if it is neither."""
    try:
        if column.kind == "date":
            moment = datetime.fromisoformat(text)
            if not moment.tzinfo:
                moment = moment.replace(tzinfo=UTC)
            return moment.timestamp() / _SECONDS_PER_DAY
        return int(text) if text.lstrip("-").isdecimal() else float(text)
    except ValueError:
        return np.nan
