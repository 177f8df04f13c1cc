"""The batches that a user's loop receives, from arrays or from the party's own loader."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from hansa.core.examples import Examples, LocalData, count_examples
from hansa.core.learner import LocalWork
from hansa.data.lazy.views import Reopened
from hansa.errors import ConfigError
from hansa.learners.torch.loop.pairs import PairFormat, as_pairs
from hansa.learners.torch.model.module import has_embedding_layer, to_batch


def choose_batch_size(data: Examples, work: LocalWork, default: int) -> int:
    """Return the batch size of a training: the algorithm's if it sets one, else the learner's ``default``.

    Raises:
        ConfigError: the algorithm sets one, but the party's data comes in batches already.
    """
    if work.full_batch:
        if isinstance(data, LocalData):
            raise ConfigError(
                "the algorithm needs full-batch gradients, but the party's loader sets the batches; use arrays"
            )
        return len(data)

    if work.batch_size is None:
        return default

    if isinstance(data, LocalData):
        source = data.open() if data.has_loader else None
        if not isinstance(source, Dataset) and getattr(source, "batch_size", None) != work.batch_size:
            raise ConfigError(
                f"the algorithm needs batches of {work.batch_size} examples, but the party's loader sets the batches; give"
                " it that batch size, or supply a Dataset or arrays"
            )

    return work.batch_size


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
        dtype = get_input_dtype(module)
        source = as_pairs(source, PairFormat(dtype, has_embedding_layer(module)), data.has_dicts)

    return source, size


def get_input_dtype(module: nn.Module) -> torch.dtype:
    """Return the dtype of the module's floating-point parameters; float32 if they mix, as adapters on a 16-bit base do."""
    dtypes = {parameter.dtype for parameter in module.parameters() if parameter.is_floating_point()}
    return dtypes.pop() if len(dtypes) == 1 else torch.float32
