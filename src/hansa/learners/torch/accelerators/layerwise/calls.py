"""A record of what a forward pass computes, by which the FX graph is compared with the real ``forward``.

FX omits whatever does not touch its proxies, such as ``torch.no_grad()`` or a condition on ``self.parameters()``, and
turns Python values into constants. Equal outputs prove little, because such code may act only later in training. So
both must make the same calls on the same operands.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, final

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from hansa.client.torch_internals import get_version
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.module import CachedModule

_METADATA: Final = frozenset({"get", "size", "dim", "len", "numel", "hash", "is_floating_point"})
"""Calls that read no values unless they return a tensor; ``get`` reads an attribute such as ``shape``."""


class Call(NamedTuple):
    """A call on values that derive from the input or the parameters."""

    name: str
    arguments: Any
    tracks_gradients: bool


def record_calls(forward: Callable[[torch.Tensor], torch.Tensor], cached: CachedModule, x: torch.Tensor) -> list[Call]:
    """Return the calls of ``forward(x)``. A last entry has the output, and shows how many random numbers were drawn."""
    x = x.clone()  # the model may change its input in place
    recorder = _Recorder([x, *cached.trained])
    with forked(cached.device, user_code=False) as seed, torch.enable_grad():
        seed(0)
        with recorder:
            output = forward(x)
        next_draws = torch.rand(()), torch.rand((), device=cached.device)

    return [*recorder.calls, Call("return", recorder.describe((output, next_draws)), output.requires_grad)]


@final
class _Recorder(TorchFunctionMode):
    """Records the calls that depend on ``sources``. FX may compute the others once, so only their values count."""

    def __init__(self, sources: Sequence[torch.Tensor]) -> None:
        super().__init__()
        self.calls: list[Call] = []
        self._tensors: list[torch.Tensor] = []  # holding each tensor keeps its id from being reused
        self._origins: dict[int, tuple[int, int]] = {}
        self._reads_source = False
        self._number(sources)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self._reads_source = False
        arguments = self.describe((args, sorted(kwargs.items())))
        result = func(*args, **kwargs)

        # FX turns x += y into x = x + y. Where that matters, a later call has another operand.
        name = func.__name__.strip("_")
        if self._reads_source and (name not in _METADATA or isinstance(result, torch.Tensor)):
            self.calls.append(Call(name, arguments, torch.is_grad_enabled()))
            self._number(result if isinstance(result, tuple | list) else [result])
        return result

    def describe(self, value: Any) -> Any:
        """Return ``value`` in comparable form: a recorded tensor as its number and later writes, any other by its values."""
        if isinstance(value, tuple | list):
            return [self.describe(item) for item in value]
        if id(value) in self._origins:
            self._reads_source = True
            number, version = self._origins[id(value)]
            return number, get_version(value) != version
        if isinstance(value, torch.Tensor):
            value = value.detach().cpu().numpy()
        if isinstance(value, np.ndarray):
            return value.dtype, value.shape, value.tobytes()
        return value

    def _number(self, values: Sequence[Any]) -> None:
        for value in values:
            if isinstance(value, torch.Tensor):
                self._origins[id(value)] = len(self._tensors), get_version(value)
                self._tensors.append(value)
