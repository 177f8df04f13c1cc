"""What a dataset keeps of its source besides float32 features: the typed table, and the features in float64.

Training reads float32, but analytics queries need the source's own columns, and some protocols need unrounded values.
:class:`RawData` holds both. To save memory it mostly holds references to the caller's arrays, with functions that convert
them on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, TypeAlias, final

import numpy as np

from hansa.config.source_strings import Source
from hansa.core.examples import Examples
from hansa.core.study import Study
from hansa.core.table import Column, Table
from hansa.core.table.matrices import SourceMatrix
from hansa.core.tensor import Array
from hansa.data.read_context import ReadContext

Float64Features: TypeAlias = Callable[[], tuple[Array, Array | None]]
"""Returns the unrounded features of a dataset, and those of its predefined test set."""
MAX_OFFSET: Final = 64.0
"""Up to this ratio of mean to standard deviation, float32 rounding changes a standardized value by less than 1e-5."""
TARGET: Final = "target"
_WEIGHT: Final = "(weight)"
"""The name of the column that holds the sample weights of a table built from arrays."""
_TINY: Final = 1e-30
"""Below this magnitude, a column may have underflowed in float32."""
_HUGE: Final = 1e38
"""Above this magnitude, a column may have saturated in float32."""


class Address(NamedTuple):
    """A :class:`~hansa.config.source_strings.Source` or a data frame, and the options with which it is read."""

    source: Any
    options: Mapping[str, Any]

    @property
    def all_options(self) -> dict[str, Any]:
        """The options, with those in the source's query string."""
        in_query = self.source.options if isinstance(self.source, Source) else {}
        return {**in_query, **self.options}


@final
@dataclass(frozen=True, slots=True, eq=False)
class RawData:
    """A dataset's source data.

    Args:
        float64: the unrounded features; None if float32 holds them exactly.
        table: the source's rows, without the predefined test set; None if the source is no table.
        kept: the table row of each of the dataset's rows; None if ``missing=drop`` removed none.
        owners: with ``kept``, the party of each table row, if the source names it.
        error: why the table yields no features, such as a missing ``target``. Only a query can then use the dataset,
            or PSI and joint prediction if it has ids.
        arrays: the arrays from which a table can be built, if the source is a matrix with feature names.
        derived: the dataset's ``x`` and ``y``. If a caller replaces either, the table no longer describes the dataset.
        targets: the unrounded regression targets, like ``float64``; None if the source has none.
        source: for a table with ids, its :class:`~hansa.data.readers.encoding.source_table.SourceTable`.
        study: the study from which the features were computed; empty for none.
        imputed: for each feature, by its index, in which ``missing=mean`` has filled gaps, the mask of those rows.
        read_again: for a table source, reads it once more with a plan's study, and returns the new dataset.
        addresses: for a table source, the address of each of its files or frames, by the name of its party.
        person_hashes: a hash of each row's ``person``, by which a split keeps their rows together.
        row_keys: under a plan's ``split_key``, what decides whether each row is held out; see :mod:`hansa.core.row_keys`.
        keys_need_site: whether the name of each row's site has yet to be mixed into ``row_keys``.
        undeclared: if the table was read for a private setup, the cells of each column to learn, by the dataset's rows.
    """

    float64: Float64Features | None = None
    table: Table | None = None
    kept: Array | None = None
    owners: Array | None = None
    error: str = ""
    arrays: SourceArrays | None = None
    derived: tuple[Array, Array] | None = None
    targets: Float64Features | None = None
    source: Any = None
    study: Study = field(default=Study())
    read_again: Callable[[Study, ReadContext], Any] | None = None
    imputed: Mapping[int, Array] = field(default_factory=dict)
    addresses: Mapping[str, Address] = field(default_factory=dict)
    person_hashes: Array | None = None
    undeclared: Mapping[str, Array] | None = None
    row_keys: Array | None = field(default=None, kw_only=True)
    keys_need_site: bool = field(default=False, kw_only=True)

    @property
    def has_table(self) -> bool:
        """Whether :meth:`get_table` has a table to return."""
        return self.table is not None or self.arrays is not None

    def get_table(self) -> Table:
        """Return the source's rows as a table, without the predefined test set."""
        if self.table is not None:
            return self.table
        assert self.arrays is not None
        return self.arrays.table

    def find_table(self) -> Table | None:
        """Do as :meth:`get_table` does, or return None if there is no table."""
        return self.get_table() if self.has_table else None

    def unround_targets(self, y: Array, side: int = 0) -> Array:
        """Return the training (``side`` 0) or test (1) targets in float64, if ``y`` is still their rounding."""
        exact = None
        if self.targets is not None:
            train_and_test = self.targets()
            exact = train_and_test[side]
        if exact is not None and np.array_equal(exact.astype(np.float32), y):
            return exact
        return y

    def restore_offsets(self, x: Array, test_x: Array | None = None) -> tuple[Array, Array | None]:
        """Return features in which the columns with a large offset, such as timestamps, or an extreme scale are unrounded."""
        if self.float64 is None or x.ndim != 2:
            return x, test_x

        has_large_offset = np.abs(x.mean(axis=0, dtype=np.float64)) > MAX_OFFSET * x.std(axis=0, dtype=np.float64)
        magnitude = np.maximum(x.max(axis=0), -x.min(axis=0))
        needs_float64 = has_large_offset | (magnitude < _TINY) | (magnitude > _HUGE)
        if test_x is not None:
            needs_float64 |= (np.abs(test_x) > _HUGE).any(axis=0)

        if not needs_float64.any():
            return x, test_x

        exact, exact_test = self.float64()
        if test_x is not None and exact_test is not None:
            test_x = np.where(needs_float64, exact_test, test_x)
        return np.where(needs_float64, exact, x), test_x


@final
@dataclass(frozen=True, eq=False)
class PartyTables:
    """Maps a party's index to its rows of a partitioned table, including those that ``missing=drop`` removed.

    Args:
        raw: the source data, which has a table.
        rows, offsets: as in :class:`~hansa.data.Assignment`.
        names: the parties' names if the source defines them.
    """

    raw: RawData
    rows: Array | range
    offsets: Array
    names: Sequence[str] | None

    def __call__(self, party: int) -> Table:
        table = self.raw.get_table()
        kept = self.raw.kept
        rows = np.asarray(self.rows[self.offsets[party] : self.offsets[party + 1]], np.intp)
        if kept is None:
            return table.take(rows)

        # A partitioner has assigned only complete rows, so `rows` are positions in `kept`.
        return table.take(np.concatenate([kept[rows], self._dropped_rows[party]]))

    @cached_property
    def _dropped_rows(self) -> list[Array]:
        """Each party's dropped rows. A row goes to the party that the source names for it, and the others are dealt out in turn."""
        assert self.raw.kept is not None
        dropped = np.delete(np.arange(len(self.raw.get_table())), self.raw.kept)
        num_parties = len(self.offsets) - 1
        parties = np.arange(len(dropped)) % num_parties

        if self.raw.owners is not None and self.names is not None:
            index_by_name = {name: index for index, name in enumerate(self.names)}
            for position, owner in enumerate(self.raw.owners[dropped].tolist()):
                parties[position] = index_by_name.get(owner, parties[position])

        ends = np.cumsum(np.bincount(parties, minlength=num_parties))
        return np.split(dropped[np.argsort(parties, kind="stable")], ends[:-1])


@final
@dataclass(frozen=True, slots=True, eq=False)
class SeparateTables:
    """Maps a party's index to its own source's table, including its predefined test set."""

    sources: Sequence[RawData]
    _tables: list[Table] = field(default_factory=list)

    def __call__(self, party: int) -> Table:
        # All tables are built on the first call, because each refers to those of all parties.
        if not self._tables:
            peers = tuple(source.get_table().take_all() for source in self.sources)
            self._tables.extend(table.take_all() for table in peers)
            for table in self._tables:
                table.peers = peers
        return self._tables[party]


class _ArrayPart(NamedTuple):
    """The features, targets and sample weights of some rows. ``x`` is a matrix or a data frame."""

    x: Any
    y: Any
    weights: Array | None


@final
@dataclass(frozen=True, eq=False)
class SourceArrays:
    """A user's feature matrix and targets, before conversion to float32.

    Args:
        parts: the dataset's rows, and then any predefined test set.
        features: the column names.
        classes: the class names if ``y`` holds their indices; otherwise empty.
        scale: the divisor of the features.
    """

    parts: Sequence[_ArrayPart]
    features: Sequence[str]
    classes: tuple[str, ...] = ()
    scale: float = 1.0

    @cached_property
    def table(self) -> Table:
        """The dataset's rows. They are a selection from a table that also holds the predefined test set."""
        # A column is a function until a query reads it.
        columns: dict[str, Column | Callable[[], Column]] = {
            name: partial(self._read_feature, index) for index, name in enumerate(self.features)
        }
        first = self.parts[0]

        target = ""
        has_scalar_target = first.y is not None and np.size(first.y) == len(first.x)
        if has_scalar_target and TARGET not in columns:
            target = TARGET
            columns[target] = self._read_target

        weight = ""
        if first.weights is not None:
            weight = _WEIGHT
            weights = [np.ones(len(part.x)) if part.weights is None else part.weights for part in self.parts]
            columns[weight] = Column.from_numbers(np.concatenate(weights))

        num_rows = sum(len(part.x) for part in self.parts)
        table = Table(columns, num_rows, target=target, weight=weight, matrix=self._describe_matrix())
        has_test_set = len(self.parts) > 1
        return table.take(np.arange(len(first.x))) if has_test_set else table

    def _describe_matrix(self) -> SourceMatrix | None:
        """Return the features as a matrix; None for a data frame, whose columns each have a type of their own."""
        if not all(isinstance(part.x, np.ndarray) and part.x.ndim == 2 for part in self.parts):
            return None

        positions = {name: index for index, name in enumerate(self.features) if name != _WEIGHT}
        return SourceMatrix(positions, self._read_features)

    def _read_features(self, indices: Sequence[int]) -> Array:
        """Return several features over the rows of all parts, with the values that :meth:`_read_feature` gives each."""
        pieces = []
        for part in self.parts:
            piece = np.asarray(part.x)[:, indices]
            if self.scale != 1:
                piece = piece / self.scale
            if piece.dtype.kind in "iub":  # a column holds every integer as int64
                piece = piece.astype(np.int64)
            pieces.append(piece.astype(np.float64))
        return np.concatenate(pieces)

    def _read_feature(self, index: int) -> Column:
        """Return one feature over the rows of all parts."""
        pieces = [_select_column(part.x, index) for part in self.parts]
        if self.scale != 1:
            pieces = [piece / self.scale for piece in pieces]
        return Column.concatenate([_to_column(piece) for piece in pieces])

    def _read_target(self) -> Column:
        """Return the targets of all parts, with class indices replaced by their names."""
        y = np.concatenate([np.asarray(part.y).ravel() for part in self.parts])
        if self.classes:
            names = Column.from_strings(self.classes, np.ones(len(self.classes), bool))
            return names.take(y)

        if y.dtype.kind in "UST":
            return Column.from_strings(list(map(str, y)), np.ones(len(y), bool))
        return _to_column(y)


def _select_column(x: Any, index: int) -> Array:
    """Return one column of a matrix or of a pandas data frame. A vector or a series is its own only column."""
    if not hasattr(x, "iloc"):
        matrix = np.asarray(x)
        return matrix if matrix.ndim == 1 else matrix[:, index]

    series = x.iloc[:, index] if x.ndim == 2 else x

    # Nullable types hold NA, which NumPy cannot convert.
    values: Array = series.to_numpy(np.float64, na_value=np.nan) if series.hasnans else series.to_numpy()
    return values


def _to_column(values: Array) -> Column:
    """Return numbers as a table column. Integers, booleans and float32 keep their type."""
    if values.dtype == np.float32:  # comparisons with a plan's numbers must happen in this precision
        return Column("real", values, ~np.isnan(values))
    return Column.from_numbers(values if values.dtype.kind in "iub" else values.astype(np.float64))


def keep_source(
    rows: tuple[Any, Any, Examples],
    test: Any,
    test_set: Examples | None,
    features: Sequence[str],
    classes: tuple[str, ...],
    scale: float | None,
    divisor: float,
) -> RawData:
    """Return the raw data of a dataset that was built from the user's arrays.

    Args:
        rows: the user's x and y, and their converted form.
        test, test_set: the user's predefined test set as (x, y), and its converted form; None if there is none.
        features, classes, scale: as in :func:`describe_arrays`.
        divisor: the number by which the conversion divided the features. Unless it is 1, no unrounded ones are kept.
    """
    x, y, converted = rows
    test_x, test_y = (None, None) if test is None else test
    parts = [rows] if test_set is None else [rows, (test_x, test_y, test_set)]

    return RawData(
        float64=keep_float64(x, test_x, converted.x) if divisor == 1 else None,
        arrays=describe_arrays(parts, features, classes, scale),
        targets=keep_float64_targets(y, test_y, converted.y),
    )


def describe_arrays(
    parts: Sequence[tuple[Any, Any, Examples]], features: Sequence[str], classes: tuple[str, ...], scale: float | None
) -> SourceArrays | None:
    """Return the source of a matrix with named features; None for other data.

    Args:
        parts: the user's x and y with their converted form: of the rows, then of a predefined test set.
        features, classes: the names.
        scale: the divisor that the user set for the features.
    """
    if not features:
        return None

    # The user's own features are kept if they are a plain matrix that was not reshaped, and else the converted ones.
    keeps_originals = all(
        can_keep_float64(x) and np.shape(x) in (converted.x.shape, converted.x.shape[:1]) for x, _, converted in parts
    )

    sources = []
    for x, y, converted in parts:
        source_x = x if keeps_originals else converted.x
        source_y = y if not classes and _is_plain(y) else converted.y
        sources.append(_ArrayPart(source_x, source_y, converted.weights))

    divisor = scale if scale and keeps_originals else 1.0
    return SourceArrays(sources, features, classes, divisor)


def _is_plain(y: Any) -> bool:
    """Return whether targets are an array, a list or a data frame's column, which NumPy can convert later."""
    return isinstance(y, np.ndarray | list) or hasattr(y, "to_numpy")


def can_keep_float64(x: object) -> bool:
    """Return whether features are of a type whose unrounded values a dataset keeps."""
    return hasattr(x, "columns") or isinstance(x, np.ndarray | list)


def keep_float64(x: Any, test_x: Any, features: Array) -> Float64Features | None:
    """Return the unrounded form of a matrix or data frame that became the float32 ``features``; None if it has none."""
    if features.ndim != 2 or features.dtype != np.float32 or not can_keep_float64(x):
        return None
    if isinstance(x, np.ndarray) and (x.dtype != np.float64 or x.size != features.size):
        return None

    width = features.shape[1]
    if width == 0:
        return None
    return partial(_to_float64, x, test_x, width)


def keep_float64_targets(y: Any, test_y: Any, targets: Array) -> Float64Features | None:
    """Return the unrounded form of what became the float32 regression ``targets``; None for other targets."""
    if targets.ndim != 1 or targets.dtype != np.float32 or getattr(y, "dtype", None) == np.float32:
        return None
    return partial(_to_float64_targets, y, test_y)


def _to_float64_targets(y: Any, test_y: Any) -> tuple[Array, Array | None]:
    """Return the user's training and test targets as float64 vectors."""
    test_targets = None if test_y is None else np.asarray(test_y, np.float64).ravel()
    return np.asarray(y, np.float64).ravel(), test_targets


def _to_float64(x: Any, test_x: Any, width: int) -> tuple[Array, Array | None]:
    """Return the user's training and test features as float64 matrices with ``width`` columns."""

    def convert(values: Any) -> Array:
        is_pandas = hasattr(values, "iloc")  # its nullable types hold NA, which NumPy cannot convert
        matrix: Array = values.to_numpy(np.float64, na_value=np.nan) if is_pandas else np.asarray(values, np.float64)
        return matrix.reshape(-1, width)

    return convert(x), None if test_x is None else convert(test_x)


class Part(NamedTuple):
    """The ``rows`` (None for all) of a source's training or test features, which begin at ``start`` when pooled."""

    source: Float64Features
    is_test: bool
    rows: Array | None
    start: int


def pool_float64(parts: Sequence[Part], pooled: Array) -> tuple[Array, None]:
    """Return ``pooled`` in float64, with the unrounded values of ``parts`` in their rows.

    The result has the form of :data:`Float64Features`, without a predefined test set.
    """
    x = pooled.astype(np.float64)
    for part in parts:
        train_values, test_values = part.source()
        values = test_values if part.is_test else train_values
        if values is None:
            continue

        if part.rows is not None:
            values = values[part.rows]
        x[part.start : part.start + len(values)] = values

    return x, None
