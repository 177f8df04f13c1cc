"""Zeros in updates and gradients: for buffers, and for a party without examples."""

from __future__ import annotations

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update


def pad_gradient(grad: Array, params: Params) -> Array:
    """Pad a gradient of the trainable parameters to the size of ``params``."""
    padded = np.zeros_like(params.flat)
    padded[: len(grad)] = grad
    return padded


def make_zero_update(params: Params, is_private: bool) -> Update:
    """Return the update of a party without examples; DP-SGD reports no loss."""
    scalars = {"steps": 0.0} if is_private else {"loss": 0.0, "steps": 0.0}
    return Update(Tensor(np.zeros_like(params.flat)), 0.0, scalars)
