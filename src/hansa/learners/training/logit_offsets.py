"""The validation of ``LocalWork.logit_offsets``, for the learners that work on NumPy vectors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.learner import LocalWork
from hansa.core.tensor import Array
from hansa.errors import ConfigError

MAX_OFFSET: Final = 1e4
"""An offset of this size already makes a probability exactly 0 or 1. Unlike infinity, it gives no NaN when multiplied by 0."""


def check_offsets(offsets: Array | None, outputs: int) -> Array | None:
    """Return the offsets, limited to :data:`MAX_OFFSET`; None for None.

    >>> check_offsets(np.array([0.5, -np.inf]), 2).tolist()
    [0.5, -10000.0]

    Raises:
        ConfigError: there is not one offset for each of the model's outputs.
    """
    if offsets is None:
        return None
    if offsets.shape != (outputs,):
        raise ConfigError(f"LocalWork.logit_offsets has shape {offsets.shape}, but the model has {outputs} outputs")

    return np.clip(offsets, -MAX_OFFSET, MAX_OFFSET)


def stack_offsets(works: Sequence[LocalWork], outputs: int) -> Array | None:
    """Return the checked offsets of many parties, shape (parties, outputs); None if no party has any."""
    if all(work.logit_offsets is None for work in works):
        return None

    rows = [check_offsets(work.logit_offsets, outputs) for work in works]
    return np.stack([np.zeros(outputs) if row is None else row for row in rows])
