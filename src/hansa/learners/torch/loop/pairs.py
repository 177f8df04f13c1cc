"""Batches of data that also has an array form, as a loop gets them from the arrays: (x, y) in the module's dtype.

This concerns the datasets given to ``hs.data.from_parties``, ``hs.data.load`` or a ``python:`` source whose samples are
features and a label. Batches from ``hs.data.local``, ``loader:`` and ``site:`` are never altered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, ClassVar, final

import torch
from torch.utils.data import DataLoader, default_collate

from hansa.client.torch_internals import COLLATE_FUNCTIONS, register_pytree_node
from hansa.data.lazy.samples import dict_to_pair, has_label, map_batches, map_samples
from hansa.data.lazy.views import replace_loader


@final
@dataclass(frozen=True)
class PairFormat:
    """The dtypes in which a module takes features and targets.

    Args:
        dtype: the dtype of its parameters.
        has_embedding: whether integer features stay integers.
    """

    dtype: torch.dtype = torch.float32
    has_embedding: bool = True

    def cast(self, x: torch.Tensor, y: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Cast a pair that has the dtypes of :func:`hansa.data.arrays`."""
        if x.dtype == torch.float32 or (x.dtype == torch.int64 and not self.has_embedding):
            x = x.to(self.dtype)
        return x, y.to(self.dtype) if y.is_floating_point() else y

    def convert(self, item: Any) -> Any:
        """Cast a batch that is a pair, and turn a dict with a label into a :class:`PairDict`."""
        if has_label(item):
            return _restore(self, item)
        if isinstance(item, list | tuple):
            return getattr(item, "_make", type(item))(self.cast(*item))
        return item


class PairDict(dict[str, Any]):
    """A dict of features and a label that, as a sequence, is the pair (x, y) that the array form gives.

    Iteration, ``len`` and integer indices refer to the pair. Lookups by name, ``keys()``, ``values()``, ``items()``,
    ``in`` and ``**`` refer to the dict, whose values are not scaled or cast.

    >>> batch = PairDict(label=torch.tensor([1]), image=torch.full((1, 2), 255, dtype=torch.uint8))
    >>> x, y = batch
    >>> list(batch.keys()), batch["image"].tolist(), x.tolist(), y.tolist()
    (['label', 'image'], [[255, 255]], [[1.0, 1.0]], [1])
    """

    _format: ClassVar[PairFormat] = PairFormat()

    def __iter__(self) -> Iterator[Any]:
        # After batch.pop("labels"), only the dict remains.
        return iter(self._format.cast(*dict_to_pair(self)) if has_label(self) else self.keys())

    def __reversed__(self) -> Iterator[Any]:
        return reversed(list(self))

    def __len__(self) -> int:
        return 2 if has_label(self) else len(self.keys())

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, torch.Tensor):
            raise KeyError(
                "iterating over a batch of features and a label yields (x, y), not its keys; iterate over batch.keys(),"
                " or pass the loader through hs.data.local, which leaves batches unchanged"
            )
        return list(self)[key] if isinstance(key, int | slice) else super().__getitem__(key)

    def __getattr__(self, name: str) -> Any:  # as transformers' BatchEncoding, which this may replace
        if name not in self:
            raise AttributeError(name)
        return self[name]

    def __reduce__(self) -> tuple[Any, ...]:
        return _restore, (self._format, dict(self.items()))

    def copy(self) -> PairDict:
        return type(self)(self.items())

    def to(self, *arguments: Any, **keywords: Any) -> PairDict:
        """Return the batch with ``Tensor.to`` applied to each tensor."""
        return type(self)((k, v.to(*arguments, **keywords) if torch.is_tensor(v) else v) for k, v in self.items())


@cache
def _make_class(pair_format: PairFormat) -> type[PairDict]:
    """Return the subclass for a format. Device moves rebuild a batch as ``type(batch)(items)``, losing instance state."""
    kind = type("PairDict", (PairDict,), {"_format": pair_format})

    def collate(samples: list[PairDict], **_: Any) -> PairDict:  # the default would iterate to get the keys
        return _restore(pair_format, default_collate([dict(sample.items()) for sample in samples]))

    if COLLATE_FUNCTIONS is not None:
        COLLATE_FUNCTIONS[kind] = collate
    register_pytree_node(
        kind,
        lambda batch: (list(batch.values()), list(batch.keys())),
        lambda values, keys: kind(zip(keys, values, strict=True)),
    )
    return kind


def _restore(pair_format: PairFormat, items: Mapping[str, Any]) -> PairDict:
    return _make_class(pair_format)(items.items())


@final
@dataclass(frozen=True)
class _PairCollate:
    collate: Callable[[Any], Any]
    pair_format: PairFormat

    def __call__(self, samples: Any) -> Any:
        return self.pair_format.convert(self.collate(samples))


def as_pairs(batches: Iterable[Any], pair_format: PairFormat, has_dicts: bool) -> Iterable[Any]:
    """Return a loader of pairs, or of dicts with a label, whose batches unpack as (x, y) in ``pair_format``."""
    if not isinstance(batches, DataLoader):
        return map_batches(batches, pair_format.convert)

    dataset = batches.dataset

    # A loop may build its own loader on batches.dataset. The user's collate function gets the user's samples.
    if has_dicts and batches.collate_fn is default_collate and COLLATE_FUNCTIONS is not None:
        dataset = map_samples(dataset, partial(_restore, pair_format))

    return replace_loader(batches, dataset=dataset, collate_fn=_PairCollate(batches.collate_fn, pair_format))
