"""The options that say how a table is encoded."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, final

from hansa.config.schema import ASIDE
from hansa.core.study import Definition, Study
from hansa.core.table.table import LinkedTable
from hansa.data.codebook import CodebookEntry
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.value_format import ValueFormat
from hansa.data.train_test_split import get_split_column


class PlannedOptions(NamedTuple):
    """A vertical plan's columns to drop and to encode, and its value of ``missing`` for a table that has gaps.

    ``other_ids`` are the plan's ID columns, if the source has others. ``features`` are the only columns to keep; empty for
    all.
    """

    drop: tuple[str, ...] = ()
    encode: tuple[str, ...] = ()
    missing_fallback: str = ""
    other_ids: tuple[str, ...] = ()
    features: tuple[str, ...] = ()


class Linkable(ABC):
    """The source of a linked table, with its ``name``, and the ``units`` that it states by qualified column name."""

    name: str
    units: Mapping[str, str]

    @abstractmethod
    def link(self, main: RawTable, options: TableOptions) -> LinkedTable:
        """Return the table as the variables of a main table read it."""

    @property
    @abstractmethod
    def digest(self) -> str:
        """A digest of its content."""


@final
@dataclass(frozen=True, slots=True)
class TableOptions:
    """The parsed options of the ``csv:`` and ``parquet:`` sources, which define how a table becomes a dataset.

    Args:
        target: the column to predict.
        targets: in a study table, the columns that hold a plan's ``targets``; see :mod:`hansa.data.readers.encoding.labels`.
        party: the column that names each row's party; if empty, a table from several files uses the file names.
        drop: columns to exclude.
        encode: columns to treat as categorical even if they are numeric.
        missing: ``"error"``, ``"drop"`` (the row), ``"mean"`` (impute the party's column mean) or ``"keep"``
            (as NaN, in a table with ids). With the last two, a missing category becomes a category of its own.
        categories: ``"onehot"`` or ``"ordinal"`` (numbered in the declared order, or else in sorted order).
        drop_first: omit the first category of each one-hot column.
        threshold: binarize the target: 1 if it exceeds this value, otherwise 0.
        positive_class: which of two classes comes second, and so is the event; empty leaves their order as it is.
        task: ``"classification"``, ``"regression"`` or ``"auto"``, which treats strings, or at most 20 distinct integers, as classes.
        standardize: as in :class:`Dataset`.
        spelling: the format of numbers, dates and missing values.
        codebook: the column encodings that the parties agreed on.
        codebook_mismatch: ``"error"`` or ``"adjust"``; see :mod:`hansa.data.readers.encoding.codebook_mismatch`.
        split_by: as in :class:`Dataset`; its column is not a feature.
        weight: the column of sample weights, which is not a feature; empty for none.
        ids: the row identifier columns, which are not features. A table with ids needs no target.
        event, event_value, competing_value, horizon, exposure: see :mod:`hansa.data.readers.encoding.outcomes`; the columns are not features.
        person: the column that identifies each row's person; see :mod:`hansa.data.readers.persons`. It is added to ``drop``.
        columns: the site's column mapping; see :mod:`hansa.data.readers.derived.mapping`.
        study: a plan's cohort and variables; see :mod:`hansa.data.readers.derived.study_table`.
        tables: the linked tables; see :mod:`hansa.data.readers.linked.source`.
        planned: what a vertical plan adds once the table is read; see :mod:`hansa.data.readers.derived.party_options`.
        inputs: the columns that expressions read, by which a reader recognizes the header and the sheet.
        keeps_other_columns: whether a reader also reads the columns that are no ``inputs``, such as an evaluation's target.
    """

    target: str
    party: str = ""
    drop: tuple[str, ...] = ()
    encode: tuple[str, ...] = ()
    missing: str = "error"
    categories: str = "onehot"
    drop_first: bool = False
    threshold: float | None = None
    task: str = "auto"
    standardize: str = "none"
    spelling: ValueFormat = field(default_factory=ValueFormat)
    codebook: Mapping[str, CodebookEntry] = field(default_factory=dict)
    split_by: str = "random"
    weight: str = ""
    ids: tuple[str, ...] = ()
    event: str = ""
    event_value: tuple[str, ...] = ()
    competing_value: tuple[str, ...] = ()
    horizon: float | None = None
    exposure: str = ""
    person: str = field(default="", kw_only=True)
    positive_class: str = field(default="", kw_only=True)
    codebook_mismatch: str = field(default="error", kw_only=True)
    columns: tuple[Definition, ...] = field(default=(), kw_only=True, metadata={ASIDE: True})
    study: Study = field(default=Study(), kw_only=True, metadata={ASIDE: True})
    targets: tuple[str, ...] = field(default=(), kw_only=True, metadata={ASIDE: True})
    inputs: tuple[str, ...] = field(default=(), kw_only=True, metadata={ASIDE: True})
    keeps_other_columns: bool = field(default=False, kw_only=True, metadata={ASIDE: True})
    tables: tuple[Linkable, ...] = field(default=(), kw_only=True, repr=False, compare=False, metadata={ASIDE: True})
    planned: PlannedOptions = field(default=PlannedOptions(), kw_only=True, repr=False, metadata={ASIDE: True})
    encoded: frozenset[str] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "encoded", frozenset(self.encode))  # a wide table has too many names to scan

        if self.person and self.person not in self.drop:
            object.__setattr__(self, "drop", (*self.drop, self.person))

    @property
    def unread(self) -> tuple[str, ...]:
        """The columns whose cells a reader may skip: those in ``drop``, except the one that identifies the persons."""
        if not self.person:
            return self.drop
        return tuple(name for name in self.drop if name.casefold().split() != self.person.casefold().split())

    def is_categorical(self, column: str) -> bool:
        """Return whether the options declare a column categorical, even if its values are numbers."""
        if column == self.target and self.task == "classification" and self.threshold is None:
            return True
        return column in self.encoded or bool(column in self.codebook and self.codebook[column].categories)

    def adjusts(self, column: str) -> bool:
        """Return whether the codebook encodes a column, and must do so without failing on any value."""
        return self.codebook_mismatch == "adjust" and column in self.codebook

    def adjusts_categories(self, column: str) -> bool:
        """Return whether the codebook lists a column's categories, and any other category is no error."""
        return self.adjusts(column) and bool(self.codebook[column].categories)

    @property
    def named_columns(self) -> list[tuple[str, str]]:
        """The (option, column) pairs of all columns that an option names."""
        single_valued = (
            ("target", self.target),
            ("party", self.party),
            ("split_by", get_split_column(self.split_by)),
            ("weight", self.weight),
            ("event", self.event),
            ("exposure", self.exposure),
            ("person", self.person),
        )
        multi_valued: list[tuple[str, Iterable[str]]] = [
            ("ids", self.ids),
            ("drop", self.drop),
            ("encode", self.encode),
            ("parse_dates", self.spelling.parse_dates),
            ("codebook", self.codebook),
        ]
        if isinstance(self.spelling.na_values, Mapping):
            multi_valued.append(("na_values", self.spelling.na_values))

        pairs = [(option, column) for option, column in single_valued if column]
        for option, columns in multi_valued:
            pairs += [(option, column) for column in columns]
        return pairs
