"""Counts the examples of a batch or a loader, by which a party's update and metrics are weighted."""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DistributedSampler

from hansa.client.torch_internals import tree_leaves


def count_batch(batch: Any) -> int | None:
    """Return the number of examples in a batch: the length on which its fields agree; None if they do not.

    >>> count_batch({"tokens": torch.zeros(3, 7), "text": ["a", "b", "c"]}), count_batch((torch.ones(2), torch.ones(5)))
    (3, None)
    """
    sizes = _list_sizes(batch, is_field=False)
    return sizes.pop() if len(sizes) == 1 else None


def _list_sizes(value: Any, is_field: bool) -> set[int]:
    if isinstance(value, (torch.Tensor, np.ndarray)):
        return {len(value)} if value.ndim else set()

    graphs = getattr(value, "num_graphs", None)
    if isinstance(graphs, int):  # PyTorch Geometric
        return {graphs}
    if isinstance(value, Mapping):
        return {size for part in value.values() for size in _list_sizes(part, is_field=True)}
    if not isinstance(value, (list, tuple)):
        return set()
    if is_field or all(isinstance(part, str) for part in value):
        return {len(value)}

    return {size for part in value for size in _list_sizes(part, is_field=True)}


def estimate_batch(batch: Any) -> int:
    """Return the number of examples in a batch: the length of its first tensor, as Lightning and transformers assume.

    >>> estimate_batch((torch.ones(2), torch.ones(5))), estimate_batch(["a", "b", "c"])
    (2, 3)
    """
    for leaf in tree_leaves(batch):
        size = count_batch(leaf)
        if size is not None:
            return size

    return count_batch(batch) or 1


def count_sampled(loader: Any) -> int | None:
    """Return the examples that one pass over a loader draws on all ranks together; None if only reading it can tell.

    >>> count_sampled(torch.utils.data.DataLoader(range(100), batch_size=8, sampler=range(20)))
    20
    """
    batch_sampler = getattr(loader, "batch_sampler", None)
    batch_sampler = getattr(batch_sampler, "batch_sampler", batch_sampler)  # accelerate wraps it to shard it
    if type(batch_sampler) is not BatchSampler:
        return None

    sampler: Any = batch_sampler.sampler
    if isinstance(sampler, DistributedSampler):  # its own length is one rank's share, with padding
        sampler = sampler.dataset
    return len(sampler) if isinstance(sampler, Sized) else None


def sum_over_ranks(count: int, world_size: int) -> int:
    """Return the sum of all ranks' counts. Every rank calls it."""
    if world_size == 1:
        return count

    counts = [0] * world_size
    torch.distributed.all_gather_object(counts, count)
    return sum(counts)
