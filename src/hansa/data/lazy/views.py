"""Subsets and unions of PyTorch datasets and loaders that read no example and keep the user's collate function.

A *source* is a dataset, a ``DataLoader`` or any iterable of batches. :func:`select` restricts an indexed source to some
examples, :func:`split_stream` holds out items of one without an index, and :func:`pool` joins the sources of several
parties. A *row* is an index into the underlying dataset, and a *position* an index into :func:`list_rows`. They differ
if a loader's sampler covers only a part of its dataset.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from itertools import chain
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from hansa.core.examples import count_examples

Rows = npt.NDArray[np.integer]
_GOLDEN_RATIO: Final = (5**0.5 - 1) / 2
"""The golden ratio minus 1. Its multiples modulo 1 are spread evenly over the unit interval."""
_POOLED_BATCH_SIZE: Final = 32
"""The batch size of a dataset that is pooled with sources that have their own batches."""


class Selection(Subset[Any]):
    """A ``Subset`` that keeps its dataset's other attributes, such as ``classes`` and ``collate_fn``."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "dataset":
            raise AttributeError(name)

        value = getattr(self.dataset, name)

        # An attribute with one entry per example is restricted to the selection too.
        may_be_per_example = name in ("targets", "labels", "samples") and hasattr(value, "__len__")
        is_per_example = may_be_per_example and len(value) == len(self.dataset)  # type: ignore[arg-type]
        if not is_per_example:
            return value
        if isinstance(value, np.ndarray | torch.Tensor):
            return value[list(self.indices)]
        return [value[row] for row in self.indices]


def is_indexed(source: Any) -> bool:
    """Return whether ``source`` is a map-style dataset, or a loader of one."""
    dataset = source.dataset if isinstance(source, DataLoader) else source
    return hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__") and not isinstance(dataset, IterableDataset)


def list_rows(source: Any) -> Rows:
    """Return the indices of the examples that a map-style dataset holds, or that a loader of one may sample."""
    if not isinstance(source, DataLoader):
        return np.arange(len(source))

    sampler = _get_sampler(source)
    if isinstance(sampler, SubsetRandomSampler):
        return np.sort(np.asarray(sampler.indices, np.int64))
    if isinstance(sampler, Sequence):
        return np.asarray(sampler, np.int64)
    return np.arange(len(source.dataset))  # type: ignore[arg-type]


def _get_sampler(loader: DataLoader[Any]) -> Any:
    """Return the loader's sampler of single indices; None if it has a batch sampler of its own."""
    if loader.batch_sampler is None:
        return loader.sampler
    if type(loader.batch_sampler) is BatchSampler:
        return loader.batch_sampler.sampler
    return None


def replace_loader(loader: DataLoader[Any], **attributes: Any) -> DataLoader[Any]:
    """Return a copy with other attributes. The constructors of subclasses, as in MONAI and PyG, take other arguments."""
    clone = copy.copy(loader)
    vars(clone).update(attributes, _iterator=None)  # the original's persistent workers must not serve the copy
    return clone


def with_batch_size(source: Any, batch_size: int) -> Any:
    """Return a copy of a loader with another batch size. Any other source, or a loader with batches of its own, is unchanged."""
    if not isinstance(source, DataLoader) or type(source.batch_sampler) is not BatchSampler:
        return source

    batches = source.batch_sampler

    # Dropping the last batch must not leave a small party without any batch.
    is_too_small = isinstance(batches.sampler, Sized) and len(batches.sampler) < batch_size
    drop_last = batches.drop_last and not is_too_small
    batch_sampler = BatchSampler(batches.sampler, batch_size, drop_last)
    return replace_loader(source, batch_size=batch_size, batch_sampler=batch_sampler, drop_last=drop_last)


def select(source: Any, positions: Rows, train: bool) -> Any:
    """Return the examples at ``positions`` of :func:`list_rows`. A test loader reads each of them once, in order."""
    rows = list_rows(source)[np.sort(positions)].tolist()
    if not isinstance(source, DataLoader):
        return Selection(source, rows)

    dataset = Selection(source.dataset, rows)
    sampler = _get_sampler(source)
    if sampler is None:  # The user's batch sampler cannot be rebuilt, so its batches are filtered.
        assert source.batch_sampler is not None
        batch_sampler: Any = _FilteredBatches(source.batch_sampler, rows)
        return replace_loader(source, dataset=dataset, sampler=SequentialSampler(dataset), batch_sampler=batch_sampler)

    if train:
        restricted = _restrict_sampler(sampler, dataset, len(source.dataset))  # type: ignore[arg-type]
    else:
        restricted = SequentialSampler(dataset)
    return _resample(source, dataset, restricted, train)


def _resample(loader: DataLoader[Any], dataset: Dataset[Any], sampler: Any, train: bool) -> DataLoader[Any]:
    """Return a copy of a loader with another dataset and sampler, and the same batch size."""
    batches: Any = loader.batch_sampler
    if batches is None:
        return replace_loader(loader, dataset=dataset, sampler=sampler, batch_sampler=None, drop_last=False)

    # Dropping the last batch must not drop test examples, nor leave a small party without any batch.
    drop_last = train and batches.drop_last and len(sampler) >= batches.batch_size
    batch_sampler = BatchSampler(sampler, batches.batch_size, drop_last)
    return replace_loader(loader, dataset=dataset, sampler=sampler, batch_sampler=batch_sampler, drop_last=drop_last)


def _restrict_sampler(sampler: Any, dataset: Selection, total: int) -> Any:
    """Return a sampler of the same kind over a selection of ``total`` examples."""
    kind = type(sampler)
    rows = list(dataset.indices)
    if kind is SequentialSampler or isinstance(sampler, Sequence):
        return SequentialSampler(dataset)
    if kind is SubsetRandomSampler:
        return RandomSampler(dataset, generator=sampler.generator)
    if kind not in (RandomSampler, WeightedRandomSampler):
        return _FilteredIndices(sampler, rows)

    # The number of draws per epoch shrinks in proportion to the selection.
    draws = max(1, round(sampler.num_samples * len(rows) / total))
    if kind is RandomSampler:
        return RandomSampler(dataset, sampler.replacement, draws, sampler.generator)
    return WeightedRandomSampler(sampler.weights[rows], draws, sampler.replacement, sampler.generator)


class _FilteredIndices:
    """The draws of a user's sampler that fall into ``rows``, as positions in ``rows``."""

    def __init__(self, sampler: Iterable[Any], rows: Sequence[int]) -> None:
        self._sampler = sampler
        self._positions = {row: position for position, row in enumerate(rows)}

    def _filter(self, indices: Iterable[Any]) -> Iterator[int]:
        return (self._positions[row] for row in map(int, indices) if row in self._positions)

    def __iter__(self) -> Iterator[Any]:
        return self._filter(self._sampler)

    def __len__(self) -> int:
        # Counting runs the sampler, whose draws must not advance the global generator.
        with torch.random.fork_rng(devices=[]):
            return sum(1 for _ in self)


class _FilteredBatches(_FilteredIndices):
    """The batches of a user's batch sampler, restricted to ``rows``. They shrink, and empty ones are skipped."""

    def __iter__(self) -> Iterator[Any]:
        batches = (list(self._filter(indices)) for indices in self._sampler)
        return (batch for batch in batches if batch)


def is_held_out(position: Any, fraction: float) -> Any:
    """Return whether a stream's item is for testing, or a mask for an array of positions.

    The positions are mapped evenly to [0, 1) by the golden ratio sequence, which does not alias with periodic labels as
    every k-th item would. The sequence starts at 0.999, so that the first item is for training.
    """
    return (position * _GOLDEN_RATIO + 0.999) % 1 < fraction


class _StreamSplit:
    """The training or the test items of a stream, by their position."""

    def __init__(self, stream: Iterable[Any], fraction: float, train: bool) -> None:
        self._stream = stream
        self._fraction = fraction
        self._train = train

    def __iter__(self) -> Iterator[Any]:
        wants_held_out = not self._train
        return (item for i, item in enumerate(self._stream) if is_held_out(i, self._fraction) == wants_held_out)

    def __len__(self) -> int:
        held_out = int(is_held_out(np.arange(len(self._stream)), self._fraction).sum())  # type: ignore[arg-type]
        return len(self._stream) - held_out if self._train else held_out  # type: ignore[arg-type]


class _DatasetSplit(_StreamSplit, IterableDataset[Any]):
    """The training or the test items of a stream of examples, rather than of batches."""


def split_stream(source: Any, fraction: float, train: bool) -> Any:
    """Return one side of the split of an ``IterableDataset``, of a loader of one, or of an iterable of batches."""
    if isinstance(source, DataLoader):
        return replace_loader(source, dataset=_DatasetSplit(source.dataset, fraction, train))  # type: ignore[arg-type]
    if isinstance(source, Dataset):
        return _DatasetSplit(source, fraction, train)  # type: ignore[arg-type]
    return _StreamSplit(source, fraction, train)


class Reopened:
    """An iterable over a function that returns a generator, so that a second epoch is not empty."""

    def __init__(self, load: Callable[[], Iterable[Any]]) -> None:
        self._load = load

    def __iter__(self) -> Iterator[Any]:
        return iter(self._load())


def pool(sources: Sequence[Any], train: bool) -> Any:
    """Return the union of several parties' datasets or loaders; for training, with their examples shuffled together."""
    first = sources[0]
    if len(sources) == 1:
        return first

    can_share_batches = all(map(is_indexed, sources)) and len(set(map(_describe_batching, sources))) == 1
    if can_share_batches and not isinstance(first, DataLoader):
        union: Any = ConcatDataset(sources)
        if hasattr(first, "collate_fn"):
            union.collate_fn = first.collate_fn
        return union

    if can_share_batches and all(_get_sampler(source) is not None for source in sources):
        union = ConcatDataset([Subset(source.dataset, list_rows(source).tolist()) for source in sources])
        sampler = RandomSampler(union) if train else SequentialSampler(union)
        return _resample(first, union, sampler, train)

    # The sources cannot be batched together, so each keeps its own batches.
    return _Interleaved([_to_batches(source, train) for source in sources], shuffle=train)


def _describe_batching(source: Any) -> tuple[bool, object]:
    """Return a value that two sources share only if one's collate function also suits the other's examples."""
    collate: Any = getattr(source, "collate_fn", None)
    collate = getattr(collate, "__wrapped__", collate)

    # Functions with the same code and no closure behave alike, even if they are distinct objects.
    is_plain_function = hasattr(collate, "__code__") and not getattr(collate, "__closure__", None)
    collate_identity = collate.__code__ if is_plain_function else id(collate)
    return isinstance(source, DataLoader), collate_identity


def _to_batches(source: Any, train: bool) -> Iterable[Any]:
    """Return a source as an iterable of batches: a dataset gets a loader, and anything else already is one."""
    if not isinstance(source, Dataset):
        return source
    shuffle = train and is_indexed(source)
    return DataLoader(source, _POOLED_BATCH_SIZE, shuffle=shuffle, collate_fn=getattr(source, "collate_fn", None))


class _Interleaved:
    """The batches of several loaders: in turn, or drawn in proportion to their sizes."""

    def __init__(self, loaders: Sequence[Iterable[Any]], shuffle: bool) -> None:
        self._loaders = loaders
        self._shuffle = shuffle

        # Loops divide by len(batches.dataset), and count_examples reads it.
        sizes = [size for size in map(count_examples, loaders) if size is not None]
        self.dataset = range(sum(sizes)) if len(sizes) == len(loaders) else None

    def __len__(self) -> int:
        return sum(len(loader) for loader in self._loaders)  # type: ignore[arg-type, misc]

    def __iter__(self) -> Iterator[Any]:
        if not self._shuffle:
            yield from chain.from_iterable(self._loaders)
            return

        # Each batch comes from a random loader. One that is exhausted gets the weight 0.
        iterators = [iter(loader) for loader in self._loaders]
        weights = torch.tensor([float(count_examples(loader) or 1) for loader in self._loaders])
        while weights.any():
            index = int(torch.multinomial(weights, 1))
            try:
                yield next(iterators[index])
            except StopIteration:
                weights[index] = 0
