"""The batches of many parties as tensors, padded to one shape."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.training.minibatches import divide_into_windows, factors, padded_batches, rate_table


@final
class PaddedBatches:
    """The minibatches of many parties, padded to a common step count and batch width.

    Padding repeats a real example with weight 0, and padded steps have learning rate 0.

    Attributes:
        widths: the padded batch size of each step.
        sizes: the true batch sizes, shape (parties, steps).
        example_weights: each example's weight in its batch's mean loss, shape (parties, steps, width).
        rates: the learning rates, shape (parties, steps).
    """

    def __init__(self, batch: ClientBatch) -> None:
        datas, schedules = batch.datas, batch.schedules
        width = max([schedule.batch for schedule in schedules])
        table = padded_batches(
            schedules, batch.rngs, width
        )  # example indices, shape (parties, steps, width); -1 is padding
        self.parties, self.steps, _ = table.shape
        self._cached = batch.cached
        self._loss = batch.config.loss
        self._x, self._y, self._rows = _gather(datas, table)
        self.has_integer_targets = self._y.dtype.kind != "f"

        is_example = table >= 0
        self.sizes = is_example.sum(2)
        self.widths: list[int] = self.sizes.max(0).tolist()
        self._columns = np.arange(width) < np.array(self.widths)[:, None]  # what pack() keeps, shape (steps, width)

        sample_weights = factors(datas, table)
        self._loss_weights = is_example if sample_weights is None else is_example * sample_weights
        self.example_weights = self._loss_weights / np.maximum(self.sizes, 1)[:, :, None]
        self.rates = rate_table(batch.config.optimizer, batch.works, schedules, self.steps)

    def pack(self, table: Array) -> Array:
        """Concatenate the steps of ``table``, each cut to its width: (parties, steps, width) to (parties, examples)."""
        return table.reshape(self.parties, -1).compress(self._columns.ravel(), axis=1)

    def average_losses(self, losses: Array) -> list[float]:
        """Return each party's mean training loss, from each example's loss, arranged as by :meth:`pack`."""
        with np.errstate(invalid="ignore"):  # a diverged party's infinite loss times a padding weight
            sums = (losses * self.pack(self._loss_weights)).sum(1, dtype=np.float64)
        means: list[float] = (sums / np.maximum(self.sizes.sum(1), 1)).tolist()
        return means

    def batch(self, step: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the features and targets of one step, shape (parties, its width, ...).

        Raises:
            ConfigError: the model does not accept the features, or the loss the targets.
        """
        return self._load(self._rows[:, step, : self.widths[step]])

    def iter_arrays(self) -> Iterator[tuple[Array, Array]]:
        """Yield each step's :meth:`batch` as arrays. Small steps are loaded several at a time, which is faster."""
        elements_per_step = self._rows[:, 0].size * self._x[0].size
        for window in divide_into_windows(range(self.steps), elements_per_step):
            steps = slice(window.start, window.stop)
            rows = self._rows[:, steps].reshape(self.parties, -1).compress(self._columns[steps].ravel(), axis=1)
            features, targets = self._load(rows)
            x = features.numpy()
            y = targets.numpy()

            for first, last in pairwise(accumulate(self.widths[steps], initial=0)):
                yield x[:, first:last], y[:, first:last]

    def _load(self, rows: npt.NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
        flat = rows.reshape(-1)
        x = self._cached.features(self._x.take(flat, axis=0))
        y = self._cached.targets(self._loss, tuple(x.shape[1:]), self._y.take(flat, axis=0))
        return x.view(*rows.shape, *x.shape[1:]), y.view(*rows.shape, *y.shape[1:])


def _gather(datas: Sequence[Examples], table: npt.NDArray[np.int64]) -> tuple[Array, Array, npt.NDArray[np.int64]]:
    """Return features, targets and the row index of each entry of ``table``; shared arrays are not copied."""
    x, y = datas[0].base
    selected = [data.rows for data in datas if data.rows is not None]
    all_select_rows = len(selected) == len(datas)

    # Turn each party's own indices into indices of all parties' examples in sequence. Padding takes its first example.
    counts = list(map(len, selected if all_select_rows else datas))
    first_examples = np.array([0, *accumulate(counts[:-1])])
    indices = np.maximum(table, 0)
    indices += first_examples[:, None, None]

    # Simulated parties usually select their rows from the same base arrays, which can then be indexed directly.
    if all_select_rows:
        bases = [data.base for data in datas]
        other_bases = [base_x for base_x, base_y in bases if base_x is not x or base_y is not y]
        if not other_bases:
            return x, y, np.concatenate(selected, dtype=np.int64)[indices]

    _require_same_shape("features", [data.base[0] for data in datas])
    _require_same_shape("targets", [data.base[1] for data in datas])
    return np.concatenate([data.x for data in datas]), np.concatenate([data.y for data in datas]), indices


def _require_same_shape(kind: str, arrays: Sequence[Array]) -> None:
    """Raise a ``DataError`` unless an example has the same shape in all parties' arrays."""
    shapes = {array.shape[1:] for array in arrays}
    if len(shapes) > 1:
        listed = " and ".join(map(str, sorted(shapes)))
        raise DataError(f"the parties' {kind} differ in shape: {listed} for one example")
