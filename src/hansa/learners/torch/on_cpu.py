"""Runs a trial of the user's code on the CPU, even if that code holds tensors on another device."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

import torch
from torch.overrides import TorchFunctionMode


@final
class OnCPU(TorchFunctionMode):
    """A context in which every operation takes and returns CPU tensors, even those that the user's code puts elsewhere.

    Some trials call the user's code on synthetic CPU tensors, although it may hold or create tensors on a GPU. They
    would mistake the resulting error for a rejection of their inputs. A tensor that is already on a GPU is copied for
    each operation, so the context is slow and drops writes to it. It is therefore only for trials.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        cpu_args = [_move_to_cpu(value) for value in args]
        cpu_kwargs = {name: _move_to_cpu(value) for name, value in (kwargs or {}).items()}
        return _move_to_cpu(func(*cpu_args, **cpu_kwargs))


def _move_to_cpu(value: Any) -> Any:
    """Return a tensor, or a plain list or tuple of them, on the CPU, and anything else as it is."""
    if type(value) in (list, tuple):
        return type(value)(_move_to_cpu(item) for item in value)
    if isinstance(value, torch.Tensor) and value.device.type not in ("cpu", "meta"):
        return value.cpu()
    return value
