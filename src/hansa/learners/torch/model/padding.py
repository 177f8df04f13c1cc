"""Zeros in updates and gradients: for frozen parameters, for buffers, and for a party without examples."""

from __future__ import annotations

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update


def pad_update(update: Update, exchanged: Params, model: Params) -> Update:
    """Pad an update of ``exchanged`` to the layout of the full ``model``, with zeros for the frozen parameters."""
    padded = np.zeros(model.size, update.delta.array.dtype)
    views = model.layout.views(padded)
    for name, delta in exchanged.layout.views(update.delta.array).items():
        views[name][...] = delta
    return Update(Tensor(padded), update.weight, update.scalars)


def pad_updates(updates: list[Update], exchanged: Params, model: Params) -> list[Update]:
    """Apply :func:`pad_update` if ``model`` includes frozen parameters."""
    if exchanged.size == model.size:
        return updates
    return [pad_update(update, exchanged, model) for update in updates]


def pad_gradient(grad: Array, params: Params) -> Array:
    """Pad a gradient of the trainable parameters to the size of ``params``."""
    padded = np.zeros_like(params.flat)
    padded[: len(grad)] = grad
    return padded


def make_zero_update(params: Params, is_private: bool) -> Update:
    """Return the update of a party without examples; DP-SGD reports no loss."""
    scalars = {"steps": 0.0} if is_private else {"loss": 0.0, "steps": 0.0}
    return Update(Tensor(np.zeros_like(params.flat)), 0.0, scalars)
