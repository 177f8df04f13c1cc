"""Lazy datasets, their partitioning by index, and the federated data that results.

Lazy data, such as a PyTorch dataset, is never copied into arrays. It is either *indexed* (map-style), so that any subset
can be selected by position, or a *stream*, which can only be iterated. There are two ways to federate it:
:meth:`LocalDataset.partition` divides one indexed dataset among parties, and :func:`federate` takes one dataset per
party. Both choose the same rows as they would for arrays. :mod:`hansa.data.lazy.views` builds the subsets, and is
imported only when needed, because it imports PyTorch.
"""

from __future__ import annotations

import os
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice
from typing import Any, Final, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.rng import Key
from hansa.data import conversion
from hansa.data.dataset import Assignment, Dataset, Partitioner, shuffle_within_parties
from hansa.data.federated import TEST, TRAIN, FederatedData, Origin, Partition
from hansa.data.partitioners import IID, FeatureSkew, QuantitySkew
from hansa.data.readers.randomness import hash_sample, preserve_generators
from hansa.data.row_hash import derive_key, score_groups
from hansa.data.train_test_split import count_test_rows
from hansa.errors import DataError

Rows = npt.NDArray[np.integer]
_STREAM_PREFIX: Final = 8
"""The number of items that are read twice to see whether a stream keeps its order."""


class SelectedRows(NamedTuple):
    """The positions in a whole dataset of a party's training and test examples."""

    whole: LocalDataset
    train: Rows
    test: Rows


class ExampleFile(NamedTuple):
    """The file of one example, with its class and its person, who is empty if unknown."""

    path: str
    label: str
    person: str


@final
@dataclass(frozen=True, eq=False, repr=False)
class LocalDataset:
    """A dataset that only the learner opens.

    Args:
        train: the training examples; all examples if there is no predefined test set.
        test: the predefined test set; None holds out examples by index.
        name: the dataset's name in error messages.
        classes: the class names, if the source knows them.
        inferred_classes: as in :class:`hansa.data.Dataset`.
        with_classes: returns the dataset with its labels numbered by another list of classes; None if it cannot.
        unaugmented: ``train`` without augmentation, from which test examples are held out; None uses ``train``.
        identity: describes the source for the lineage fingerprint, without reading an example.
        loader: the user's function that opens the data, if there is one. A run's manifest covers its code.
        selection: the part of another dataset that this one is; None if it is whole.
        preparation: as in :class:`~hansa.data.signature.signature.Signature`.
        persons: the person of each example of ``train``, whom a split keeps together; empty if unknown.
        private_persons: the same as example-level DP needs it, where no example decides the person of another.
        n_source_persons: the number of such persons before any example is skipped or held out.
        list_files: lists the training and test examples if each is a file; otherwise None.
    """

    train: LocalData
    test: LocalData | None
    name: str = "the lazy dataset"
    classes: tuple[str, ...] = ()
    inferred_classes: str = field(default="", kw_only=True)
    with_classes: Callable[[tuple[str, ...]], LocalDataset] | None = field(default=None, kw_only=True)
    unaugmented: LocalData | None = field(default=None, kw_only=True)
    identity: str = field(default="", kw_only=True)
    loader: Callable[..., Any] | None = field(default=None, kw_only=True)
    selection: SelectedRows | None = field(default=None, kw_only=True)
    preparation: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    persons: tuple[str, ...] = field(default=(), kw_only=True)
    private_persons: tuple[str, ...] = field(default=(), kw_only=True)
    n_source_persons: int = field(default=0, kw_only=True)
    list_files: Callable[[], list[ExampleFile]] | None = field(default=None, kw_only=True)

    def __len__(self) -> int:
        return len(self.train)

    @property
    def has_stated_persons(self) -> bool:
        """Whether a field of each record names its person, as the option ``person`` of ``text:`` says."""
        return bool(self.persons) and self.preparation.get("scheme") == "text"

    def __repr__(self) -> str:
        if self.classes:
            return f"<LocalDataset {self.name}: {len(self.classes)} classes>"
        return f"<LocalDataset {self.name}>"

    def partition(
        self, how: Partitioner, *, parties: int | None = None, seed: int = 0, test: float = 0.2
    ) -> FederatedData:
        """Partition the examples by index, as :meth:`hansa.data.Dataset.partition` partitions rows.

        The central test set is the predefined one, or else the parties' test examples together.

        Raises:
            DataError: the data has no index, or the partitioner needs features or labels that it lacks.
        """
        # Partition a stand-in that has one empty row per example, and then select the examples at its row numbers.
        stand_in = self._make_stand_in(how).partition(how, parties=parties, seed=seed, test=test)
        is_test = _hold_out_persons(self, test, seed)
        shards = [stand_in.shard(party) for party in range(len(stand_in))]
        rows = [(np.asarray(shard.train.rows), np.asarray(shard.test.rows)) for shard in shards]
        if is_test is not None and isinstance(how, IID) and self.has_stated_persons:
            rows = _gather_persons(self.persons, rows)

        datasets = {}
        test_parts = []
        for name, (train_rows, test_rows) in zip(stand_in.names, rows, strict=True):
            if is_test is not None:
                train_rows, test_rows = _divide(np.concatenate([train_rows, test_rows]), is_test)
            datasets[name] = self.select(train_rows, test_rows)
            test_parts.append(test_rows)

        central = self.test
        if central is None or not len(central):
            central = self._select_test(np.concatenate(test_parts))

        return LocalParties(datasets, central, partition=stand_in.origin.partition)

    def _make_stand_in(self, how: Partitioner) -> Dataset:
        """Return a dataset without features that has a row for each example, with its label if ``how`` reads labels."""
        if not self.train.has_loader:
            raise DataError(f"{self.name} is read by your own program, so Hansa cannot partition it; use [data.sites]")

        from hansa.data.lazy import samples, views

        source = self.train.open()
        if not views.is_indexed(source):
            raise DataError(
                f"{self.name} is a stream without an index, so it cannot be partitioned; give each party its own"
            )
        if isinstance(how, FeatureSkew):
            raise DataError(f"FeatureSkew needs features as arrays, but {self.name} is read lazily; partition by label")

        size = len(views.list_rows(source))
        x = np.zeros((size, 0), np.float32)
        if isinstance(how, IID | QuantitySkew):  # these need no labels, and reading them may take long
            return Dataset(x, x, name=self.name)

        labels = samples.read_labels(source)
        if not len(labels):
            return Dataset(x, x, name=self.name)

        targets = conversion.convert_targets(labels, self.name)
        y, classes = conversion.encode_labels(targets, self.classes, self.name)
        return Dataset(x, y, classes=classes, name=self.name)

    def select(self, train: Rows, test: Rows) -> LocalDataset:
        """Return the dataset with the examples at these positions as its training and test sets."""
        training_set = _select(self.train, train, train=True)
        return replace(
            self,
            train=training_set,
            test=self._select_test(test),
            selection=SelectedRows(self, train, test),
            persons=(),
            private_persons=(),
        )

    def _select_test(self, positions: Rows) -> LocalData:
        data = self.train if self.unaugmented is None else self.unaugmented
        return _select(data, positions, train=False)


def _hold_out_persons(data: LocalDataset, test: float, seed: int) -> npt.NDArray[np.bool_] | None:
    """Return the mask of the test examples, which are those of whole persons; None if the examples are split one by one.

    As in a table, a hash of the name holds a person out. Since a folder may have few persons, at least one is held out,
    but neither the last of a class nor one who has most of the examples.
    """
    # A text's person is stated and not inferred, so it decides the split even if everyone has one record.
    are_grouped = len(set(data.persons)) < len(data.persons)
    if not test or not (are_grouped or data.has_stated_persons):
        return None

    from hansa.data.lazy import samples

    labels = samples.read_labels(data.train.open()).tolist() if data.classes else [0] * len(data.persons)
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    for person, label in zip(data.persons, labels, strict=True):
        counts[person][label] += 1

    # A folder's name need not be valid Unicode, so its bytes are hashed.
    scores = score_groups(derive_key(seed), np.array([os.fsencode(person).hex() for person in counts]))
    min_training_size = len(labels) * (1 - test) / 2
    training = Counter(labels)
    held_out: set[str] = set()
    for score, person in sorted(zip(scores.tolist(), counts, strict=True)):
        if held_out and score >= test:
            break
        remaining = training - counts[person]
        if len(remaining) == len(training) and remaining.total() >= min_training_size:
            held_out.add(person)
            training = remaining

    if not held_out:
        warnings.warn(
            f"{data.name} has too few persons or subfolders to hold one out, so its examples are split one by one, and"
            " the test metrics may be too good",
            stacklevel=2,
        )
        return None
    return np.array([person in held_out for person in data.persons])


def _gather_persons(persons: Sequence[str], rows: Sequence[tuple[Rows, Rows]]) -> list[tuple[Rows, Rows]]:
    """Move each person's rows to the party of their first one, since every site that has a person spends epsilon on them.

    ``rows`` has each party's training and test rows. In the result, all count as training rows.
    """
    party_of_row = np.zeros(len(persons), np.intp)
    for party, parts in enumerate(rows):
        party_of_row[np.concatenate(parts)] = party

    _, first_rows, person_of_row = np.unique(persons, return_index=True, return_inverse=True)
    parties = party_of_row[first_rows][person_of_row]
    return [(np.flatnonzero(parties == party), np.zeros(0, np.intp)) for party in range(len(rows))]


def _divide(rows: Rows, is_test: npt.NDArray[np.bool_]) -> tuple[Rows, Rows]:
    """Return a party's training and test rows. As with a table, a party that would have only test rows trains on them."""
    held_out = is_test[rows]
    if held_out.all():
        return rows, rows[:0]
    return rows[~held_out], rows[held_out]


def _select(data: LocalData, positions: Rows, train: bool) -> LocalData:
    from hansa.data.lazy import views

    if not len(positions):
        return LocalData.empty(data.shape)
    return data.derive(partial(views.select, positions=positions, train=train), len(positions))


def pool_local(parts: Sequence[Examples], train: bool) -> LocalData:
    """Return the union of several parties' lazy data."""
    nonempty = [part for part in parts if isinstance(part, LocalData) and len(part)]
    if not nonempty:
        return LocalData.empty()
    if len(nonempty) == 1:
        return nonempty[0].derive(lambda source: source, len(nonempty[0]))

    from hansa.data.lazy import views

    def load() -> Any:
        sources = []
        for part in nonempty:
            source = part.open()
            if isinstance(source, Iterator):  # It could be read only once, so it is opened again for each epoch.
                source = views.Reopened(part.open)
            sources.append(source)
        return views.pool(sources, train)

    return LocalData(load, size=sum(map(len, nonempty)), shape=nonempty[0].shape, has_dicts=nonempty[0].has_dicts)


@final
class LocalParties(FederatedData):
    """Federated data whose parties hold :class:`~hansa.core.examples.LocalData`.

    Args:
        parties: each party's data, by name.
        central: the server's test set; None if it has none, in which case only the parties evaluate.
        split_apart: returns the same data with a train/test split in which no party's size affects another's.
        partition: as in :class:`~hansa.data.federated.Origin`.
    """

    def __init__(
        self,
        parties: Mapping[str, LocalDataset],
        central: LocalData | None = None,
        split_apart: Callable[[], LocalParties] | None = None,
        *,
        partition: Partition | None = None,
    ) -> None:
        if not parties:
            raise DataError("federated data needs at least one party")

        self._parties = tuple(parties.values())
        self.names = tuple(parties)
        self.classes = self._parties[0].classes
        self.features = ()
        if all(data.preparation == self._parties[0].preparation for data in self._parties):
            self.preparation = self._parties[0].preparation
        identities = sorted({data.identity for data in self._parties})
        self.origin = Origin(
            inferred_classes=self._parties[0].inferred_classes, identities=identities, partition=partition
        )
        self.split_apart = split_apart

        # The server builds the first model from its test set, so even an empty one describes the examples.
        shape = self._parties[0].train.shape
        if central is None or (shape and not central.shape and not len(central)):
            central = LocalData.empty(shape)
        self._central = central.with_class_count(len(self.classes))

    def get_dataset(self, party: int) -> LocalDataset:
        """Return the dataset of one party."""
        return self._parties[party]

    def shard(self, party: int) -> Shard:
        if not 0 <= party < len(self):
            raise DataError(f"party index {party} is out of range for {len(self)} parties")
        data = self._parties[party]
        test = LocalData.empty(data.train.shape) if data.test is None else data.test
        return Shard(
            data.train.with_class_count(len(self.classes)).named((party, TRAIN)),
            test.with_class_count(len(self.classes)).named((party, TEST)),
            classes=self.classes,
        )

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        return np.array([len(data.train) for data in self._parties], np.int64)

    @property
    def central_test(self) -> Examples:
        return self._central

    @property
    def example(self) -> Examples:
        return LocalData.empty(self._parties[0].train.shape).with_class_count(len(self.classes))


def federate(parties: Mapping[str, LocalDataset], seed: int, test: float, apart: bool = False) -> LocalParties:
    """Build federated data from one lazy dataset per party, with the split that arrays would get.

    Args:
        parties: the datasets. Their class lists are merged, so that a party may lack a class.
        seed, test: the seed and the test fraction for parties without a predefined test set.
        apart: whether each party's split depends on its name alone, as client-level DP requires.
    """
    parties = _merge_classes(parties)

    # A stream is split by the position of its items, and indexed data by a random permutation.
    datasets = dict(parties)
    indexed_parties = []
    for name, data in parties.items():
        if test and data.test is None:
            split_stream = _split_stream(data, test)
            if split_stream is None:
                indexed_parties.append(name)
            else:
                datasets[name] = split_stream

    if indexed_parties:
        datasets |= _split_indexed(parties, indexed_parties, test, seed, apart)

    central = pool_test_sets(datasets)

    # Under client-level DP, the caller repeats the split so that no party's size affects another party's.
    split_apart = None
    if indexed_parties and not apart:
        split_apart = partial(federate, parties, seed, test, apart=True)

    return LocalParties(datasets, central, split_apart, partition=Partition(None, seed, test))


def pool_test_sets(parties: Mapping[str, LocalDataset]) -> LocalData | None:
    """Return the union of the parties' test sets; None if Hansa cannot open one, so that the server cannot evaluate."""
    test_sets = [data.test for data in parties.values() if data.test is not None]
    if all(part.has_loader for part in test_sets):
        return pool_local(test_sets, train=False)
    return None


def _split_indexed(
    parties: Mapping[str, LocalDataset], indexed: Sequence[str], test: float, seed: int, apart: bool
) -> dict[str, LocalDataset]:
    """Split the parties named in ``indexed``. All parties' rows are shuffled together, as they would be as arrays."""
    key = Key.root(seed).child("partition").child("order")
    sizes = np.array([_count_rows(data, name in indexed) for name, data in parties.items()])
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    rows = shuffle_within_parties(Assignment(np.arange(offsets[-1]), offsets), key)

    datasets = {}
    for name, start, size, test_size in zip(parties, offsets, sizes, count_test_rows(sizes, test), strict=False):
        if name not in indexed:
            continue

        is_test = _hold_out_persons(parties[name], test, seed)
        if is_test is not None:
            datasets[name] = parties[name].select(*_divide(np.arange(size), is_test))
            continue

        if apart:
            order = key.child(name).permutation(size)
        else:
            order = rows[start : start + size] - start  # positions within this party
        train_size = size - test_size
        datasets[name] = parties[name].select(order[:train_size], order[train_size:])

    return datasets


def _count_rows(data: LocalDataset, indexed: bool) -> int:
    """Return the number of rows that a party would have as arrays; ``indexed`` if it is about to be split by index."""
    from hansa.data.lazy import views

    if indexed:
        return len(views.list_rows(data.train.open()))
    return len(data.train) + (0 if data.test is None else len(data.test))


def _split_stream(data: LocalDataset, test: float) -> LocalDataset | None:
    """Hold out a stream's items by their position.

    Returns:
        None if the data has an index, and so is no stream. A stream from which nothing can be held out is returned
        unchanged.
    """
    from hansa.data.lazy import views

    source = data.train.open()
    if views.is_indexed(source):
        return None

    # Positions identify the same items in every epoch only if the stream keeps its order, so read its start twice.
    with preserve_generators():
        items = getattr(source, "dataset", source)
        first = list(map(hash_sample, islice(items, _STREAM_PREFIX)))
        second = list(map(hash_sample, islice(items, _STREAM_PREFIX)))

    if first != second:
        warnings.warn(
            f"{data.name} is a stream whose items change between passes, so no test set can be held out of it; pass a"
            " (train, test) pair, or test=0",
            stacklevel=2,
        )
        return data

    train = data.train.derive(partial(views.split_stream, fraction=test, train=True))
    held_out = data.train.derive(partial(views.split_stream, fraction=test, train=False))

    # A stream that ended within the prefix may be too short to have a test item.
    has_test = len(first) == _STREAM_PREFIX or views.is_held_out(np.arange(len(first)), test).any()
    return replace(data, train=train, test=held_out) if has_test else data


def _merge_classes(parties: Mapping[str, LocalDataset]) -> Mapping[str, LocalDataset]:
    """Return the parties with their labels numbered by the sorted union of their classes."""
    class_lists = {data.classes for data in parties.values()}
    if len(class_lists) == 1:
        return parties

    declared = [name for name, data in parties.items() if data.with_classes is None or not data.inferred_classes]
    if declared:
        raise DataError(f"the classes of party '{declared[0]}' differ from another party's; give all the same classes=")

    union = tuple(sorted({name for classes in class_lists for name in classes}))
    collision = conversion.find_case_collision(union)
    if collision:
        raise conversion.case_collision_error(collision, "from_parties")

    return {
        name: replace(data.with_classes(union), inferred_classes=data.inferred_classes)
        for name, data in parties.items()
        if data.with_classes is not None
    }
