"""Conversion between a user's module and the parameters that parties exchange, without calling the module.

Trainable parameters and the buffers of the ``state_dict`` are exchanged, whatever their dtypes, as far as
:func:`hansa.client.state.choose_roles` admits them. Frozen parameters and non-persistent buffers stay with the module.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping
from typing import final

import numpy as np
import torch
from torch import nn

from hansa.core.encoded_tensors import decode_tensors, encode_tensors, mark_encoded, subtract_encoded
from hansa.core.model.roles import make_layout
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.model.conversion import array_of, tensor_of
from hansa.learners.torch.model.fingerprint import compute_fingerprint
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.roles import declare_buffer_role, describe_tensors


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
    specs = describe_tensors(module)
    if not any(spec.role == "trainable" for spec in specs):
        raise ConfigError(f"model {name_of(module)} has no parameters to train")

    layout = make_layout(specs, compute_fingerprint(module, seed))
    own = _list_tensors(module)
    tensors = {name: array_of(own[name]) for name in layout.names}
    return encode_tensors(mark_encoded(layout, tensors), tensors)


def read_state_dict(module: nn.Module) -> dict[str, Array]:
    """Return the dense tensors of a module's ``state_dict``, as arrays. A model file can hold nothing else."""
    tensors = {name: value for name, value in module.state_dict().items() if isinstance(value, torch.Tensor)}
    return {name: array_of(tensor) for name, tensor in tensors.items() if tensor.layout == torch.strided}


def match_tensors(module: nn.Module, params: Params) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Return the module's tensors by name, and the names at which its shapes or trainable tensors differ from ``params``."""
    tensors = _list_tensors(module)
    received = params.tensors()
    mismatches = [name for name, value in received.items() if name not in tensors or tensors[name].shape != value.shape]
    mismatches += [name for name, p in module.named_parameters() if p.requires_grad and name not in received]
    return tensors, mismatches


def load_params(module: nn.Module, params: Params, setting: str) -> None:
    """Copy ``params`` into the module, whose tensors keep their device and dtype.

    Raises:
        ConfigError: the module lacks one of the tensors.
    """
    targets = _list_tensors(module)
    with torch.no_grad():
        for name, value in decode_tensors(params).items():
            if name not in targets or targets[name].shape != value.shape:
                raise ConfigError(
                    f"the parameters do not match {setting}, which has no {name!r} of shape {value.shape}"
                )
            targets[name].copy_(tensor_of(value))


def compute_delta(module: nn.Module, params: Params, trainer: str, *, returns_model: bool = False) -> Array:
    """Return the module's exchanged tensors minus ``params``, shape (size,).

    Args:
        module, params: the trained module, and the model that it started from.
        trainer: names the user's code in errors.
        returns_model: return the tensors themselves, without subtracting ``params``.

    Raises:
        ConfigError: training added, replaced or unfroze a layer, so its result would be lost.
    """
    after, mismatches = match_tensors(module, params)
    if mismatches:
        raise ConfigError(
            f"{trainer} changed the model's layers at {mismatches[0]!r}; add, replace or unfreeze layers in the model factory"
        )

    delta = np.empty_like(params.flat)
    write_changes(delta, params, {name: after[name] for name in params.layout.names}, returns_model=returns_model)
    return delta


def write_changes(
    delta: Array, params: Params, trained: Mapping[str, torch.Tensor], *, returns_model: bool = False
) -> None:
    """Write into ``delta``, shape (size,), how some ``trained`` tensors differ from ``params``, or else their values."""
    before = params.tensors()
    views = params.layout.views(delta)
    for name, tensor in trained.items():
        start = before[name]
        if name in params.layout.encoded:
            views[name][...] = subtract_encoded(params, name, array_of(tensor)) + (start if returns_model else 0)
        elif returns_model:
            views[name][...] = array_of(tensor)
        else:
            # Subtract the start as the module held it, so that rounding to 16 bits is not taken for an update.
            if tensor.dtype.itemsize == 2:
                start = array_of(torch.tensor(start).to(tensor.dtype))
            np.subtract(array_of(tensor), start, out=views[name])


@final
class UnsentBuffers:
    """Copies of the buffers that are part of a module's state but not among ``sent``, by which their changes are noticed."""

    def __init__(self, module: nn.Module, sent: Collection[str]) -> None:
        self._module = module
        self.values = {}
        for name, buffer in module.named_buffers():
            if name not in sent and buffer.layout == torch.strided and declare_buffer_role(module, name) == "statistic":
                self.values[name] = buffer.clone()

        specs = describe_tensors(module) if self.values else []
        self._too_large = {spec.name for spec in specs if spec.role == "counter"}

    def check_unchanged(self, sent: Collection[str] = ()) -> None:
        """Report a change that would be lost. The buffers in ``sent`` are exchanged after all.

        Raises:
            ConfigError: training has changed a buffer that cannot be exchanged.
        """
        for name, value in self.values.items():
            if name in sent or has_same_values(self._module.get_buffer(name), value):
                continue

            problem = f"training changes the buffer {name!r} of model {name_of(self._module)}"
            if name in self._too_large:
                raise ConfigError(
                    f"{problem}, which cannot be exchanged: only integers up to 2^24 can, and at most as many as the"
                    " model has parameters. Make it a float tensor, or give it the role 'counter' to reset it in each round"
                )
            warnings.warn(f"{problem}, which this run's model lacks, so each round resets it", stacklevel=1)


def has_same_values(left: torch.Tensor, right: torch.Tensor) -> bool:
    """Return whether two tensors are equal, where NaN equals NaN."""
    if left.shape != right.shape or not left.is_floating_point() or left.dtype.itemsize == 1:
        return torch.equal(left, right)
    return torch.allclose(left, right, rtol=0, atol=0, equal_nan=True)


def _list_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    parameters = dict(module.named_parameters(remove_duplicate=False))
    return {**parameters, **dict(module.named_buffers(remove_duplicate=False))}
