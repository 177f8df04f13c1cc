"""The batches of split learning and their message numbers, which every party derives from the alignment."""

from __future__ import annotations

from typing import Protocol

import numpy as np

from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.vertical.engine.aligned_rows import Alignment


class BatchSettings(Protocol):
    """The settings of :class:`~hansa.vertical.SplitLearning` that determine the batches."""

    @property
    def batch_size(self) -> int: ...
    @property
    def test(self) -> float: ...
    @property
    def validation_fraction(self) -> float: ...


def shuffle_batches(protocol: BatchSettings, alignment: Alignment, epoch: int) -> dict[int, Array]:
    """Return the row indices of each batch of an epoch, keyed by the batch's message number.

    All parties derive the same batches, which are reshuffled in each epoch. They omit the validation rows. The numbers
    after the last batch are reserved for the epoch's evaluations.
    """
    n_rows = count_fitted_rows(protocol, alignment)
    n_batches = max(1, n_rows // protocol.batch_size)

    # The digest of the aligned rows' order is the same at all parties, so it serves as their shared seed.
    order = Key(alignment.order[:16]).child("batches", epoch).permutation(n_rows)

    first_number = (epoch - 1) * (n_batches + count_evaluations(protocol)) + 1
    return dict(enumerate(np.array_split(order, n_batches), first_number))


def count_fitted_rows(protocol: BatchSettings, alignment: Alignment) -> int:
    """Return the number of training rows that are not validation rows. They come first in the aligned order."""
    return alignment.count_fitted_rows(protocol.test, protocol.validation_fraction)


def count_evaluations(protocol: BatchSettings) -> int:
    """Return how many message numbers an epoch reserves: one for any validation rows, and then one for the test rows."""
    return 2 if protocol.validation_fraction else 1


def count_earlier_steps(protocol: BatchSettings, number: int, epoch: int) -> int:
    """Return how many optimizer steps precede the batch with this message number, which counts from 1."""
    return number - 1 - (epoch - 1) * count_evaluations(protocol)
