"""Wraps the batches of a user's loop to count them and to move them to the device, without changing their interface."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any, final

import torch
from torch.utils.data import DataLoader

from hansa.client.torch.counting import count_batch


@final
class BatchCounter:
    """Counts what a loop reads.

    Args:
        device: where the batches' tensors are moved.
        size: the number of examples, if the loader knows it.

    Attributes:
        batches: the number of batches read, over all epochs.
        examples: the number of examples in the longest epoch; None if the size of a batch is ambiguous.
        is_watching: whether the loop's reads are visible at all.
        on_batch: called before each batch is handed over.
    """

    def __init__(self, device: torch.device, size: int | None) -> None:
        self.batches = 0
        self.examples: int | None = 0
        self.is_watching = False
        self.on_batch: Callable[[], None] = lambda: None
        self.device = device
        self.size = size

    def wrap(self, source: Any) -> Any:
        """Return ``source`` with counted iteration. A ``DataLoader`` stays an instance of its class."""
        if isinstance(source, Mapping) or (isinstance(source, list | tuple) and _holds_loaders(source)):
            self.examples = None  # several loaders, which only the loop knows how to combine
            return source

        if isinstance(source, list | tuple):
            sizes = [count_batch(batch) for batch in source]
            self.examples = None if None in sizes else sum(filter(None, sizes))
            return move_batch(source, self.device)

        self.is_watching = True
        if not isinstance(source, DataLoader):
            proxy = _SizedProxy if hasattr(source, "__len__") else _Proxy
            return proxy(source, lambda: self._iterate(source, getattr(source, "batch_size", None)))

        loader = copy.copy(source)
        kind = type(source)

        def iterate(instance: DataLoader[Any]) -> Iterator[Any]:
            return self._iterate(kind.__iter__(instance), instance.batch_size)

        loader.__class__ = type(kind.__name__, (kind,), {"__iter__": iterate})
        return loader

    def _iterate(self, batches: Iterable[Any], nominal_size: int | None) -> Iterator[Any]:
        examples = 0
        for batch in batches:
            self.on_batch()
            size = 0 if self.size else count_batch(batch) or nominal_size
            examples += size or 0
            self.examples = None if size is None or self.examples is None else max(self.examples, examples)
            self.batches += 1
            yield move_batch(batch, self.device)


class _Proxy:
    def __init__(self, source: Any, iterate: Callable[[], Iterator[Any]]) -> None:
        self._source = source
        self._iterate = iterate
        self._iterator: Iterator[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __next__(self) -> Any:
        self._iterator = self._iterator or self._iterate()
        return next(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)


@final
class _SizedProxy(_Proxy):
    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, index: Any) -> Any:
        return self._source[index]


def _holds_loaders(source: Iterable[Any]) -> bool:
    return any(isinstance(part, DataLoader) for part in source)


def move_batch(batch: Any, device: torch.device) -> Any:
    """Return a batch with its tensors on ``device``. On the CPU, it is returned as it is."""
    if device.type == "cpu":
        return batch
    if callable(getattr(batch, "to", None)):
        return batch.to(device)

    if isinstance(batch, MutableMapping):
        moved = copy.copy(batch)
        moved.update({name: move_batch(part, device) for name, part in batch.items()})
        return moved

    if isinstance(batch, list | tuple):
        return getattr(batch, "_make", type(batch))([move_batch(part, device) for part in batch])
    return batch
