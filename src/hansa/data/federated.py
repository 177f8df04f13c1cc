"""Federated data: a population backed by packed arrays or a function, never by one object per party.

A party is an index. Its shard is created on demand in a microsecond or two, so a million parties over one dataset cost
only their row indices.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from types import MappingProxyType
from typing import Any, final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, Shard
from hansa.core.held_out import HeldOut
from hansa.core.study import Study
from hansa.core.table import Table
from hansa.core.table.run_schema import Differences
from hansa.data.raw import Address, RawData
from hansa.data.read_context import ReadContext
from hansa.data.train_test_split import mask_test_rows
from hansa.errors import DataError

Array = npt.NDArray[Any]
TRAIN = 0
TEST = 1
"""The second entry of an example set's ``ref``, after the party's index."""
_ROWS_PER_BLOCK = 1 << 13
_EXAMPLE_ROWS = 8


@final
@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """How a source was divided among the parties, for a run's manifest.

    Args:
        partitioner: the partitioner; None if each party's data was given.
        seed, test, split_by: the seed, the test fraction, and how the test rows were chosen.
        is_drawn: whether the partitioner drew the parties' rows from the seed, rather than reading them off the data.
    """

    partitioner: Any
    seed: int
    test: float
    split_by: str = "random"
    is_drawn: bool = False


@final
@dataclass(frozen=True, slots=True, eq=False)
class Origin:
    """How federated data was derived from its source, for :mod:`hansa.data.neighbours`.

    Args:
        test, seed: the fraction and the seed of the train/test split; ``test`` is 0 if Hansa chose no test rows.
        fixed: the indices of the parties whose split is not random.
        groups: with ``split_by="group:COLUMN"`` or a ``person`` column, each source row's group.
        row_keys: under a plan's ``split_key``, each source row's key; see :mod:`hansa.core.row_keys`.
        unstable_split: describes the split if it cannot be made to depend on each row alone.
        natural: whether the source defines the parties, rather than a partitioner, and their rows were split at random.
        pooled_by: the option that fits a statistic on the rows of several parties, if any.
        inferred_categories, inferred_classes: as in :class:`hansa.data.Dataset`.
        unscaled: with ``standardize``, the source, because another split needs other moments.
        unit: the DP unit for which the rows were split again; empty for the original split.
        examples: if ``unit`` is set, the total number of training examples in the original split.
        identities: for lazy data and for arrays read from it, the descriptions of its sources, for the lineage.
        raw: the source data, aligned with the rows of ``x``.
        tables: maps a party's index to its typed table; None unless every party's source is a table.
        options: the entries of :data:`hansa.core.capabilities.OPTIONS` that the examples do not show.
        persons, test_persons: the person of each row of ``x``, and of the predefined test set; None if they are unknown.
        study: the study from which the features were computed; empty for none.
        read_again: reads the same tables with a plan's study and divides them alike; None for data from other sources.
        held_out: the fold or party for which the rows were split again; None for the original split.
        partition: how the source was divided; None if ``test`` and ``seed`` say all that is known.
        persons_are_groups: whether the plan's group column stands in for a ``person`` column.
        named_sites: in a rehearsal, why ``per_site_output = false`` would exclude each site that a feature names.
        is_split_by_person: whether the split keeps each person's rows together.
        addresses: if each party has a table of its own, where that is.
        prepared_for: if those tables were prepared as at nodes, the plan's request and codebook, and the sites' ``min_rows``.
        notes: in that case, sentences on what nodes would leave out or need to be told.
        differences: in that case, where the sites seem to mean different things.
        learned: after a simulated private setup, the terms of its plan, and the codebook that was learned.
    """

    test: float = 0.0
    seed: int = 0
    fixed: Sequence[int] = ()
    groups: Array | None = None
    unstable_split: str = ""
    natural: bool = False
    pooled_by: str = ""
    inferred_categories: Sequence[tuple[str, int, int]] = ()
    inferred_classes: str = ""
    unscaled: Any = None  # a Dataset, whose module imports this one
    unit: str = ""
    examples: int = 0
    identities: Sequence[str] = ()
    row_keys: Array | None = field(default=None, kw_only=True)
    raw: RawData = field(default=RawData(), kw_only=True)
    tables: Callable[[int], Table] | None = field(default=None, kw_only=True)
    options: Sequence[str] = field(default=(), kw_only=True)
    persons: Array | None = field(default=None, kw_only=True)
    test_persons: Array | None = field(default=None, kw_only=True)
    persons_are_groups: bool = field(default=False, kw_only=True)
    study: Study = field(default=Study(), kw_only=True)
    read_again: Callable[[Study, ReadContext], FederatedData] | None = field(default=None, kw_only=True)
    held_out: HeldOut | None = field(default=None, kw_only=True)
    partition: Partition | None = field(default=None, kw_only=True)
    is_split_by_person: bool = field(default=False, kw_only=True)
    addresses: Mapping[str, Address] = field(default_factory=dict, kw_only=True)
    prepared_for: tuple[Any, Mapping[str, Any], int] | None = field(default=None, kw_only=True)
    named_sites: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    notes: tuple[str, ...] = field(default=(), kw_only=True)
    differences: Differences | None = field(default=None, kw_only=True)
    learned: tuple[object, Mapping[str, Any]] | None = field(default=None, kw_only=True)


class FederatedData(ABC):
    """The data of all parties in a population.

    Attributes:
        names: the parties' names, in order.
        classes: the class names; empty for regression.
        features: the feature names; empty for non-tabular data.
        codes: for each table column, a string that identifies its encoding; empty if all columns are plain numbers.
        standardize: as in :class:`hansa.data.Dataset`.
        mixed_by: the source option that makes a row's features depend on other rows; empty if none.
        recipe: the preprocessing that turns new rows into the same features; see
            :mod:`hansa.data.readers.inference_rows`.
        origin: how the data was derived from its source.
        spec: the plan's ``[data]`` table from which it was loaded; None if it was built in Python.
        preparation: as in :class:`~hansa.data.signature.signature.Signature`.
        read_table: for lazy data that is a small table, reads it as arrays, which have a recipe; otherwise None.
    """

    names: Sequence[str]
    classes: tuple[str, ...]
    features: tuple[str, ...]
    codes: tuple[str, ...] = ()
    standardize: str = "none"
    mixed_by: str = ""
    recipe: Mapping[str, Any] = MappingProxyType({})
    origin: Origin = Origin()
    spec: object = None
    preparation: Mapping[str, str] = {}
    read_table: Callable[[], FederatedData] | None = None

    def __len__(self) -> int:
        return len(self.names)

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {len(self):,} parties with {self.sizes.sum():,} training examples>"

    def _copy_description(self, data: FederatedData) -> None:
        """Take the parties' names and the meaning of the features and targets from data of which this is a view."""
        self.names = data.names
        self.classes = data.classes
        self.features = data.features
        self.codes = data.codes
        self.recipe = data.recipe
        self.standardize = data.standardize
        self.mixed_by = data.mixed_by

    @property
    def source_examples(self) -> int:
        """The total number of training examples before :func:`hansa.data.split_for_unit`."""
        return self.origin.examples or int(self.sizes.sum())

    def as_arrays(self) -> FederatedData:
        """Return the array form of data that also has a lazy form, and any other data unchanged."""
        return self

    @abstractmethod
    def shard(self, party: int) -> Shard:
        """Return the data of one party; the examples' ``ref`` is (party, 0) for training and (party, 1) for test."""

    def list_train(self, parties: Sequence[int]) -> list[Examples]:
        """Return the training examples of several parties."""
        return [self.shard(party).train for party in parties]

    @property
    @abstractmethod
    def sizes(self) -> npt.NDArray[np.int64]:
        """The number of training examples of each party, shape (parties,)."""

    @property
    @abstractmethod
    def central_test(self) -> Examples:
        """The source's predefined test set, or else the pooled test rows of all parties."""

    @property
    @abstractmethod
    def example(self) -> Examples:
        """A few training examples that give shapes and dtypes; their ``base`` is the full arrays, if those exist."""


@final
class Packed(FederatedData):
    """Federated data stored as row indices into shared arrays.

    Args:
        x, y: the arrays shared by all parties.
        rows: row indices in party order, with each party's training rows first.
        offsets: party ``i`` holds ``rows[offsets[i]:offsets[i + 1]]``; shape (parties + 1,).
        train: the number of training rows per party, shape (parties,).
        names, classes, features, codes, standardize, mixed_by, recipe, origin: as in :class:`FederatedData`.
        central: the source's predefined test set; None pools the parties' test rows.
        weights: sample weights for the rows of ``x``; None for equal weights.
    """

    def __init__(
        self,
        x: Array,
        y: Array,
        rows: npt.NDArray[np.integer],
        offsets: npt.NDArray[np.int64],
        train: npt.NDArray[np.integer],
        *,
        names: Sequence[str],
        classes: tuple[str, ...] = (),
        features: tuple[str, ...] = (),
        codes: tuple[str, ...] = (),
        standardize: str = "none",
        mixed_by: str = "",
        central: Examples | None = None,
        recipe: Mapping[str, Any] = MappingProxyType({}),
        weights: Array | None = None,
        origin: Origin = FederatedData.origin,
    ) -> None:
        self.origin = origin
        self.x = x
        self.y = y
        self.rows = rows
        self.offsets = offsets
        self.train = train
        self.names = names
        self.classes = classes
        self.features = features
        self.codes = codes if any(codes) else ()
        self.standardize = standardize
        self.mixed_by = mixed_by
        self.weights = weights
        self._central = central
        self.recipe = recipe
        for shared in (rows, offsets, train):
            shared.flags.writeable = False

    @property
    def predefined_test(self) -> Examples | None:
        """The source's predefined test set, or None."""
        return self._central

    def with_changes(self, **changes: Any) -> Packed:
        """Return the data with other values for some arguments of the constructor."""
        arrays = ("x", "y", "rows", "offsets", "train", "weights")
        description = ("names", "classes", "features", "codes", "standardize", "mixed_by", "recipe", "origin")
        arguments = {name: getattr(self, name) for name in (*arrays, *description)}

        changed = Packed(**{**arguments, "central": self._central, **changes})
        changed.spec = self.spec
        return changed

    def with_features(self, x: Array, test_x: Array | None, *, unround_targets: bool = False) -> Packed:
        """Return the same parties with other features.

        Args:
            x: the new features, aligned with the rows of the current ``x``.
            test_x: the new features of the predefined test set; None keeps its current ones.
            unround_targets: whether to restore the float64 targets, where the source still has them.
        """
        central = self._central
        raw = self.origin.raw if unround_targets else RawData()  # An empty `RawData` leaves the targets unchanged.
        y = raw.unround_targets(self.y)
        if central is not None and central.rows is not None:  # pooled from the parties' test rows
            central = Examples(x, y, central.rows, weights=self.weights)
        elif central is not None:
            test_x = central.x if test_x is None else test_x
            central = Examples(test_x, raw.unround_targets(central.y, side=TEST), weights=central.weights)

        return self.with_changes(x=x, y=y, central=central)

    def shard(self, party: int) -> Shard:
        if not 0 <= party < len(self.train):
            raise DataError(f"party index {party} is out of range for {len(self)} parties")

        start = self.offsets.item(party)
        middle = start + self.train.item(party)
        end = self.offsets.item(party + 1)

        persons = self.origin.persons
        train = Examples(self.x, self.y, self.rows[start:middle], (party, TRAIN), weights=self.weights, persons=persons)
        test = Examples(self.x, self.y, self.rows[middle:end], (party, TEST), weights=self.weights, persons=persons)
        if self.origin.persons_are_groups:  # no noise would cover the number of values in a column that the plan chose
            train = train.with_public_size(len(train))
        return Shard(
            train, test, self.features, classes=self.classes, mixed_by=self.mixed_by, recipe=self.recipe or None
        )

    def list_train(self, parties: Sequence[int]) -> list[Examples]:
        if self.origin.persons is not None or not parties or min(parties) < 0 or max(parties) >= len(self.train):
            return super().list_train(parties)

        indices = np.array(parties)
        starts = self.offsets[indices]
        ends = starts + self.train[indices]
        return [
            Examples(self.x, self.y, rows=self.rows[start:end], ref=(party, TRAIN), weights=self.weights)
            for party, start, end in zip(parties, starts.tolist(), ends.tolist(), strict=True)
        ]

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        counts = self.train.astype(np.int64)
        counts.flags.writeable = False
        return counts

    @cached_property
    def central_test(self) -> Examples:
        central = self._central
        if central is None:
            tests = np.unique(self.rows[mask_test_rows(self.offsets, self.train)])
            central = Examples(self.x, self.y, tests, weights=self.weights)

        is_predefined = central.rows is None
        persons = self.origin.test_persons if is_predefined else self.origin.persons
        return central if persons is None else central.with_persons(persons)

    @cached_property
    def example(self) -> Examples:
        party = 0 if self.train[0] else int(np.argmax(self.train > 0))  # a held-out party has no training rows
        start = int(self.offsets[party])
        rows = self.rows[start : start + min(_EXAMPLE_ROWS, int(self.train[party]))]
        return Examples(self.x, self.y, rows, weights=self.weights)


def iterate_row_blocks(x: Array, features: slice) -> Iterator[Array]:
    """Yield some features of all rows in blocks, because the indicators of one column can outweigh the whole table."""
    for start in range(0, len(x), _ROWS_PER_BLOCK):
        yield x[start : start + _ROWS_PER_BLOCK, features]
