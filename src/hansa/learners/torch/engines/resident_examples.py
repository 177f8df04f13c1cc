"""The parties' training examples on an accelerator, where they stay from their first round to the end of a simulation."""

from __future__ import annotations

import weakref
from typing import Final, final

import torch

from hansa.core.examples import Examples
from hansa.core.run_scope import cache_for_run, is_in_run
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.model.device_memory import get_total_memory
from hansa.learners.torch.model.module import CachedModule

_MEMORY_SHARE: Final = 0.2
"""The share of a device's memory for examples. Those of further parties are copied there for each training."""

type Pair = tuple[torch.Tensor, torch.Tensor]


def load_examples(cached: CachedModule, loss: Loss, data: Examples) -> Pair:
    """Return a party's features and targets on the module's device. The caller must not change them."""
    if cached.device.type == "cpu" or not is_in_run():
        return _convert(cached, loss, data)

    store = cached.steps.get(("examples", loss), lambda: _Store(cached.device))
    return cache_for_run(store).load(cached, loss, data)


def _convert(cached: CachedModule, loss: Loss, data: Examples) -> Pair:
    return cached.features(data.x), cached.targets(loss, data.shape, data.y)


@final
class _Store:
    """The converted examples of one run, by the identity of their arrays and by their rows."""

    def __init__(self, device: torch.device) -> None:
        self._free_bytes = _MEMORY_SHARE * get_total_memory(device)
        self._pairs: dict[tuple[object, ...], Pair] = {}
        self._finalizers: list[weakref.finalize[..., object]] = []

    def load(self, cached: CachedModule, loss: Loss, data: Examples) -> Pair:
        """Return the examples, and keep them if there is room."""
        features, targets = data.base
        key = id(features), id(targets), None if data.rows is None else (data.rows.dtype, data.rows.tobytes())
        if key in self._pairs:
            return self._pairs[key]

        x, y = _convert(cached, loss, data)
        if x.nbytes + y.nbytes <= self._free_bytes:
            self._pairs[key] = x, y
            self._free_bytes -= x.nbytes + y.nbytes

            # Scaling or an attack makes new arrays for each training, and a later array may get the id of a freed one.
            self._finalizers += [weakref.finalize(array, self._forget, key) for array in (features, targets)]

        return x, y

    def clear(self) -> None:
        """Free all examples."""
        for key in list(self._pairs):
            self._forget(key)
        while self._finalizers:
            self._finalizers.pop().detach()

    def _forget(self, key: tuple[object, ...]) -> None:
        self._free_bytes += sum(tensor.nbytes for tensor in self._pairs.pop(key, ()))
