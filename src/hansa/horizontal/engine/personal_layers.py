"""Personal layers: parts of the model that a client stores between rounds and evaluates with, but never sends.

They are the layers that the algorithm personalizes, plus the running statistics if the learner keeps those local.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.params import Layout, Params
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.horizontal.engine.algorithm import Slots

PERSONAL_KEY: Final = "own layers"
"""The key of the personal parameters in a client's state."""


def make_personal_mask(layout: Layout, layers: frozenset[str], statistics: bool) -> Array | None:
    """Return a boolean mask of the model's personal elements, or None if there are none.

    Args:
        layout: the model's layout.
        layers: the names of the personal tensors.
        statistics: whether the running statistics are personal.

    >>> layout = Params.of({"body": np.ones(2), "head": np.ones(1)}).layout
    >>> make_personal_mask(layout, frozenset({"head"}), False).tolist()
    [False, False, True]
    """
    if not layers and not (statistics and layout.buffers):
        return None

    mask = np.zeros(layout.size, np.bool_)
    for name, view in layout.views(mask).items():
        view[...] = name in layers or (statistics and name in layout.buffers)

    return mask if mask.any() else None


def insert_personal(params: Params, state: Slots, mask: Array) -> Params:
    """Return the global model with the client's personal parameters inserted, if it has stored any.

    >>> received = Params.of({"body": np.ones(2), "head": np.zeros(1)}, dtype="float64")
    >>> insert_personal(received, {PERSONAL_KEY: np.array([7.0])}, np.array([False, False, True])).flat.tolist()
    [1.0, 1.0, 7.0]
    """
    if PERSONAL_KEY not in state:
        return params
    flat = params.flat.copy()
    flat[mask] = state[PERSONAL_KEY]
    return params.replaced(flat)


def split_personal(update: Update, trained: Array, mask: Array) -> tuple[Update, dict[str, Array]]:
    """Return the update with its personal elements zeroed, and client state that holds their trained values."""
    delta = update.delta.array.copy()
    delta[mask] = 0
    return Update(Tensor(delta), update.weight, update.scalars), {PERSONAL_KEY: trained[mask]}
