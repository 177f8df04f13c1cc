"""The batches that a user's loop receives, from arrays or from the party's own loader."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from hansa.core.examples import Examples, LocalData, count_examples
from hansa.data.lazy.views import Reopened
from hansa.learners.torch.loop.pairs import PairFormat, as_pairs
from hansa.learners.torch.model.module import has_embedding_layer, to_batch


def open_batches(module: nn.Module, data: Examples, batch_size: int, shuffle: bool) -> tuple[Iterable[Any], int | None]:
    """Return the batches of ``data``, and its number of examples if that is known.

    The party's own ``DataLoader`` or iterable of batches is returned as it is. A ``Dataset`` and arrays get a loader of
    ``batch_size``, with the dataset's ``collate_fn`` if it has one. Arrays, and the (features, target) pairs of a dataset
    that also has an array form, are cast to the module's dtype.
    """
    dtype = next((part.dtype for part in module.parameters() if part.is_floating_point()), torch.float32)
    if not isinstance(data, LocalData):
        examples = TensorDataset(*to_batch(data, has_embedding_layer(module), dtype))
        return DataLoader(examples, batch_size, shuffle=shuffle), len(data)
    source = data.open()
    size = count_examples(source)
    if isinstance(source, Dataset):
        shuffle = shuffle and not isinstance(source, IterableDataset)
        source = DataLoader(source, batch_size, shuffle=shuffle, collate_fn=getattr(source, "collate_fn", None))
    elif isinstance(source, Iterator):
        source = Reopened(data.open)
    if data.shape:
        # Mixed dtypes, as with adapters on a 16-bit base, do not say which one the inputs need.
        dtype = dtype if all(p.dtype == dtype for p in module.parameters() if p.is_floating_point()) else torch.float32
        source = as_pairs(source, PairFormat(dtype, has_embedding_layer(module)), data.has_dicts)
    return source, size
