"""A party's data in the forms that trainers take: options for the user's factory, or a loader over arrays."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, final

import torch
from torch import nn
from torch.utils.data import DataLoader, Sampler, TensorDataset

from hansa.core.examples import Examples, LocalData
from hansa.core.introspection import get_signature
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners.torch.model.loading import import_object
from hansa.learners.torch.model.module import has_embedding_layer, to_batch


def require_options(setting: str, data: Examples) -> LocalData:
    """Return data that has options for the factory in ``setting``.

    Raises:
        ConfigError: the data is arrays, which the factory would ignore.
    """
    if not isinstance(data, LocalData):
        raise ConfigError(
            f"{setting} reads each party's data itself, but the data is arrays; use hs.data.local({{party: options}}),"
            " or bind a 'site:' source"
        )
    return data


def call_with_options(setting: str, factory: str | Callable[..., Any], data: Examples, *arguments: Any) -> Any:
    """Call the user's factory with the party's options by keyword; a single option fits a parameter of any name.

    Raises:
        ConfigError: the options do not match the factory's parameters.
    """
    function = import_object(factory, setting) if isinstance(factory, str) else factory
    options = require_options(setting, data).options
    signature = get_signature(function)
    try:
        call = signature.bind(*arguments, **options)
    except TypeError as error:
        required = [
            p for p in signature.parameters.values() if p.default is p.empty and p.kind is p.POSITIONAL_OR_KEYWORD
        ]
        if len(options) != 1 or len(required) != len(arguments) + 1:
            raise ConfigError(f"{setting} does not accept the party's options {sorted(options)}: {error}") from error
        call = signature.bind(*arguments, *options.values())

    return function(*call.args, **call.kwargs)


def call_with_datasets(factory: Callable[..., Any], data: LocalData, trains: bool, model: nn.Module) -> Any:
    """Call the user's factory with those of ``train_dataset``, ``eval_dataset`` and ``data_collator`` that it takes.

    Args:
        factory, model: the factory and its first argument.
        data: the party's training examples, or its test examples if not ``trains``. A loader supplies its dataset and
            its collate function; the trainer's arguments set the batch size.
        trains: whether the trainer is built for training.
    """
    source = data.open()
    held_out = (data.site and data.site.held_out) if trains else data
    test = held_out.open() if isinstance(held_out, LocalData) and len(held_out) else None
    train_dataset, eval_dataset = (part.dataset if isinstance(part, DataLoader) else part for part in (source, test))
    offered = {
        **data.options,
        "train_dataset": train_dataset,
        "eval_dataset": eval_dataset,
        "data_collator": getattr(source, "collate_fn", None),
    }
    parameters = get_signature(factory).parameters

    return factory(model, **{name: value for name, value in offered.items() if name in parameters})


def make_array_loader(module: nn.Module, data: Examples, batch_size: int, rng: Key | None) -> DataLoader[Any]:
    """Return a loader of ``(x, y)`` in the order that :class:`Torch` draws from ``rng``; unshuffled for None."""
    dtype = next((part.dtype for part in module.parameters() if part.is_floating_point()), torch.float32)
    examples = TensorDataset(*to_batch(data, has_embedding_layer(module), dtype))
    sampler = None if rng is None else _KeyedSampler(len(data), rng)
    # With a generator of its own, the loader leaves the global one to dropout.
    return DataLoader(examples, batch_size, sampler=sampler, generator=torch.Generator())


def wrap_batch_list(batches: Any) -> Any:
    """Return a list of batches as one loader, because Lightning takes any list for a collection of loaders."""
    if not isinstance(batches, list | tuple) or all(isinstance(item, DataLoader) for item in batches):
        return batches
    return _BatchList(batches)


@final
class _BatchList:
    def __init__(self, batches: Sequence[Any]) -> None:
        self._batches = batches

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches)


@final
class _KeyedSampler(Sampler[int]):
    def __init__(self, size: int, rng: Key) -> None:
        self._size = size
        self._rng = rng
        self._epoch = 0

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        self._epoch += 1  # runs at the first index, so an iterator that is never read does not count
        yield from self._rng.permutation(self._size, self._epoch - 1).tolist()
