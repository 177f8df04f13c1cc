"""Conversion between a user's module and the parameters that parties exchange, without calling the module.

Trainable parameters and floating-point buffers in the ``state_dict`` are exchanged, whatever their dtypes. Frozen
parameters, integer counters and non-persistent buffers stay with the module.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from hansa.core.params import Layout, Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.model.fingerprint import compute_fingerprint
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import array_of


def select_exchanged(module: nn.Module) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Return the module's trainable parameters and its exchanged buffers, by name."""
    persistent = module.state_dict(keep_vars=True).keys()
    trainable: dict[str, torch.Tensor] = {name: p for name, p in module.named_parameters() if p.requires_grad}
    buffers = {name: b for name, b in module.named_buffers() if name in persistent and b.is_floating_point()}
    return trainable, buffers


def read_params(module: nn.Module, seed: int) -> Params:
    """Return a module's exchanged tensors, in a dtype that represents all of them exactly.

    >>> read_params(nn.BatchNorm1d(2), 0)
    <Params: weight (2,), bias (2,), running_mean (2,), running_var (2,)>

    Args:
        module: the module.
        seed: the seed with which it was built, so that parties can rebuild its frozen parameters.

    Raises:
        ConfigError: the module has nothing to train, or has complex parameters.
    """
    trainable, buffers = select_exchanged(module)
    if not trainable:
        raise ConfigError(f"model {name_of(module)} has no parameters to train")

    tensors = trainable | buffers
    dtypes = {str(tensor.dtype).removeprefix("torch.") for tensor in tensors.values()}
    unsupported = dtypes - {"float64", "float32", "float16", "bfloat16"}
    if unsupported:
        raise ConfigError(f"model {name_of(module)} trains {min(unsupported)} tensors; use real floating-point ones")

    if len(dtypes) == 1:
        (dtype,) = dtypes
    elif "float64" in dtypes:
        dtype = "float64"
    else:
        dtype = "float32"

    layout = Layout(
        names=tuple(tensors),
        shapes=tuple(tuple(tensor.shape) for tensor in tensors.values()),
        dtype=dtype,
        buffers=frozenset(buffers),
        frozen=compute_fingerprint(module, seed),
    )
    flat = np.empty(layout.size, "float64" if dtype == "float64" else "float32")
    for name, view in layout.views(flat).items():
        view[...] = array_of(tensors[name])

    return Params(flat, layout)


def match_tensors(module: nn.Module, params: Params) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Return the module's tensors by name, and the names at which its shapes or trainable tensors differ from ``params``."""
    tensors: dict[str, torch.Tensor] = dict(module.named_parameters(remove_duplicate=False))
    tensors |= dict(module.named_buffers(remove_duplicate=False))

    received = params.tensors()
    mismatches = [name for name, value in received.items() if name not in tensors or tensors[name].shape != value.shape]
    mismatches += [name for name, p in module.named_parameters() if p.requires_grad and name not in received]
    return tensors, mismatches


def compute_delta(module: nn.Module, params: Params, trainer: str, *, returns_model: bool = False) -> Array:
    """Return the module's exchanged tensors minus ``params``, shape (size,).

    Args:
        module, params: the trained module, and the model that it started from.
        trainer: names the user's code in errors.
        returns_model: return the tensors themselves, without subtracting ``params``.

    Raises:
        ConfigError: training added, replaced or unfroze a layer, so its result would be lost.
    """
    before = params.tensors()
    after, mismatches = match_tensors(module, params)
    if mismatches:
        raise ConfigError(
            f"{trainer} changed the model's layers at {mismatches[0]!r}; add, replace or unfreeze layers in the model factory"
        )

    delta = np.empty_like(params.flat)
    for name, view in params.layout.views(delta).items():
        trained = after[name]
        if returns_model:
            view[...] = array_of(trained)
            continue

        # Subtract the start as the module held it, so that rounding to 16 bits is not taken for an update.
        start = before[name]
        if trained.dtype.itemsize == 2:
            start = array_of(torch.tensor(start).to(trained.dtype))
        np.subtract(array_of(trained), start, out=view)

    return delta
