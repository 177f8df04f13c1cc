"""Tells which of a module's tensors a trainer has changed, beside those that are exchanged."""

from __future__ import annotations

from zlib import crc32

import torch
from torch import nn

from hansa.learners.torch.model.conversion import bytes_of


def checksum_unexchanged(module: nn.Module, exchanged: frozenset[str]) -> dict[str, int]:
    """Return a checksum of each tensor that is not exchanged, such as a counter or the teacher of an EMA."""
    state = {name: value for name, value in module.state_dict(keep_vars=True).items() if torch.is_tensor(value)}
    aliases = {id(state[name]) for name in exchanged if name in state}

    return {name: crc32(bytes_of(tensor)) for name, tensor in state.items() if id(tensor) not in aliases}
