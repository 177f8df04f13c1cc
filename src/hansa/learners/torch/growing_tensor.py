"""The results of many batches in one allocation; :func:`~hansa.learners.training.minibatches.join_batches` says why."""

from __future__ import annotations

from typing import final

import torch


@final
class GrowingTensor:
    """Concatenates tensors along their first axis as they arrive, and doubles its capacity whenever that is used up."""

    def __init__(self) -> None:
        self._storage = torch.zeros(0)
        self._rows = 0

    def append(self, batch: torch.Tensor) -> None:
        """Add a batch's rows.

        Raises:
            ValueError: their shape differs from that of the earlier ones.
        """
        end = self._rows + len(batch)
        if not self._rows:  # a single batch needs no copy
            self._storage = batch
        elif batch.shape[1:] != self._storage.shape[1:]:
            raise ValueError(f"the batches have rows of shape {self._storage.shape[1:]} and of shape {batch.shape[1:]}")
        else:
            if end > len(self._storage):
                earlier = self.get()
                self._storage = batch.new_empty((2 * end, *batch.shape[1:]))
                self._storage[: self._rows] = earlier
            self._storage[self._rows : end] = batch

        self._rows = end

    def get(self) -> torch.Tensor:
        """Return all rows so far."""
        return self._storage[: self._rows]

    def __len__(self) -> int:
        return self._rows
