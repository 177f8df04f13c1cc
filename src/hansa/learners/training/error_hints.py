"""Hints for common errors that ML libraries raise during training."""

from __future__ import annotations

import re
from typing import Final

from hansa.core.out_of_memory import HINT, is_out_of_memory
from hansa.errors import HansaError

HINTS: Final = (
    (
        "more than 1 value per channel",
        "a batch has one example, which BatchNorm cannot normalize: set drop_last=True or another batch_size",
    ),
    ("all tensors to be on the same device", "create the model's internal tensors on the device of its input"),
    (
        "must have the same dtype|expected scalar type|Found dtype",
        "create the model's internal tensors in the dtype of its parameters",
    ),
    (
        "does not require grad",
        "the output does not depend on a trainable parameter: remove detach() and no_grad() from the model",
    ),
    ("index out of range in self", "a token id is out of range for the embedding: increase num_embeddings"),
    (
        r"Tried to step \d+ times",
        "the learning-rate scheduler ends before local training does: pass total_steps=self.trainer.estimated_stepping_batches",
    ),
    ("Target .* is out of bounds", "a label is out of range for the model: give the model one output per class"),
)
"""Pairs of a regular expression for the error message and the hint to show."""


def remedy(error: Exception) -> str:
    """Return the hint for a library error; empty if none matches, or for a ``HansaError``, which has its own.

    >>> remedy(MemoryError("Unable to allocate 9 GiB"))
    "it ran out of memory, so reduce the model's size, batch_size, ..."
    """
    if isinstance(error, HansaError):
        return ""
    if is_out_of_memory(error):
        return HINT
    return next((hint for pattern, hint in HINTS if re.search(pattern, str(error))), "")
