"""Loading the global model into a trainer's module, and telling which other tensors its training changed."""

from __future__ import annotations

from zlib import crc32

import torch
from torch import nn

from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.learners.torch.model.module import tensor_of


def load_params(module: nn.Module, params: Params, setting: str) -> None:
    """Copy ``params`` into the module, whose tensors keep their device and dtype.

    Raises:
        ConfigError: the module lacks one of the tensors.
    """
    targets: dict[str, torch.Tensor] = dict(module.named_parameters(remove_duplicate=False))
    targets |= dict(module.named_buffers(remove_duplicate=False))

    with torch.no_grad():
        for name, value in params.tensors().items():
            if name not in targets or targets[name].shape != value.shape:
                raise ConfigError(
                    f"the parameters do not match {setting}, which has no {name!r} of shape {value.shape}"
                )
            targets[name].copy_(tensor_of(value))


def checksum_unexchanged(module: nn.Module, exchanged: frozenset[str]) -> dict[str, int]:
    """Return a checksum of each tensor that is not exchanged, such as a counter or the teacher of an EMA."""
    state = {name: value for name, value in module.state_dict(keep_vars=True).items() if torch.is_tensor(value)}
    aliases = {id(state[name]) for name in exchanged if name in state}

    return {
        name: crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
        for name, tensor in state.items()
        if id(tensor) not in aliases
    }
