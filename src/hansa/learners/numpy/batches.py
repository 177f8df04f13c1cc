"""The minibatches of parties that train in lockstep.

With a small model, locating a step's batches takes as many NumPy calls as computing its gradient. They are therefore
located for a *window* of many steps at once, in a table with a row for each step and each party that takes it. A step then
only slices that table. The batches are those of :func:`hansa.learners.training.minibatches.batches`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias, final

import numpy as np
import numpy.typing as npt

from hansa.core.rng import Key, concatenate_permutations
from hansa.core.tensor import Array

Ints: TypeAlias = npt.NDArray[np.int64]

_ENTRIES_PER_WINDOW: Final = 2**16
"""The number of example indices that a window holds, unless one epoch of the largest party takes more."""


@final
@dataclass(frozen=True, slots=True)
class Pool:
    """The examples of several parties in two shared arrays.

    Args:
        x: features, shape (rows, features), of any numeric dtype.
        y: class indices or regression targets, shape (rows,) or (rows, outputs).
        rows: each party's row numbers.
        weights: each party's per-example loss weights; None for 1.
    """

    x: Array
    y: Array
    rows: Sequence[Ints]
    weights: Sequence[Array] | None = None


class Batch(NamedTuple):
    """One step's batches of the parties that take it, padded to the largest. The leading axes are (parties, examples).

    Args:
        x, y: the features and targets. Padding has zeros as features, and the target of one of its party's examples.
        is_padding: the mask of the padding; None if there is none.
        example_weights: each example's weight in its party's mean loss, and 0 for padding.
        loss_weights: the pool's loss weights; None if it has none.
    """

    x: Array
    y: Array
    is_padding: npt.NDArray[np.bool_] | None
    example_weights: Array
    loss_weights: Array | None


@final
class LockstepBatches:
    """Yields a :class:`Batch` for each step. The parties must be sorted by descending number of steps.

    Args:
        pool: the examples.
        rngs: the key that shuffles each party's examples.
        batch_sizes, steps: each party's number of examples in a step, and of steps.
        steps_per_order: the steps after which a party's examples are shuffled again.
        dtype: that of the features and weights.

    Attributes:
        examples_seen: each party's number of examples in all its steps, once they have been yielded.
    """

    def __init__(
        self,
        pool: Pool,
        rngs: Sequence[Key],
        batch_sizes: Ints,
        steps: Ints,
        steps_per_order: Ints,
        dtype: np.dtype[np.generic],
    ) -> None:
        self._pool = pool
        self._rngs = rngs
        self._sizes = np.array([len(rows) for rows in pool.rows], np.int64)
        self._batch_sizes = batch_sizes
        self._steps = steps
        self._steps_per_order = np.maximum(steps_per_order, 1)
        self._dtype = dtype
        self.examples_seen = np.zeros(len(steps))

        # An example is known by its position among all parties' examples, of which party i's begin at offsets[i].
        self._offsets = np.cumsum(self._sizes) - self._sizes
        self._rows = np.concatenate(pool.rows)
        self._loss_weights = None if pool.weights is None else np.concatenate(pool.weights, dtype=np.float64)

    def __iter__(self) -> Iterator[Batch]:
        width = np.minimum(self._batch_sizes, self._sizes).max()
        entries_per_step = int(np.maximum(self._sizes // self._steps_per_order, width).sum())

        # Each window shuffles the examples anew, which only a window of at least an epoch pays for.
        window = max(int(self._steps_per_order.max()), _ENTRIES_PER_WINDOW // max(entries_per_step, 1))
        total = int(self._steps[0])
        for first in range(0, total, window):
            yield from self._read_window(np.arange(first, min(first + window, total)))

    def _read_window(self, steps: Ints) -> Iterator[Batch]:
        """Yield the batches of consecutive steps."""
        is_taken = steps[:, None] < self._steps
        step_indices, parties = np.nonzero(is_taken)
        epochs, batch_indices = np.divmod(steps[step_indices], self._steps_per_order[parties])

        batch_sizes = self._batch_sizes[parties]
        sizes = self._sizes[parties]
        epochs[batch_sizes >= sizes] = 0  # a full batch needs no reshuffling
        starts = batch_indices * batch_sizes
        counts = np.minimum(batch_sizes, sizes - starts)
        self.examples_seen += np.bincount(parties, counts, len(self._steps))

        # Padding reads the first example of the party's order.
        offsets = np.arange(counts.max())
        is_example = offsets < counts[:, None]
        orders, order_starts = self._shuffle(parties, epochs)
        examples = orders[order_starts[:, None] + np.where(is_example, starts[:, None] + offsets, 0)]

        rows = self._rows[examples]
        loss_weights = None if self._loss_weights is None else self._loss_weights[examples]
        example_weights = is_example / counts[:, None]
        if loss_weights is not None:
            example_weights *= loss_weights
        example_weights = example_weights.astype(self._dtype)

        active = is_taken.sum(axis=1)
        ends = np.cumsum(active)
        begins = ends - active
        widths = np.maximum.reduceat(counts, begins)
        are_padded = np.minimum.reduceat(counts, begins) < widths
        is_padding = ~is_example

        pool = self._pool
        target_dtype = pool.y.dtype if pool.y.dtype.kind == "i" else self._dtype
        for begin, end, width, is_padded in np.column_stack([begins, ends, widths, are_padded]).tolist():
            index = slice(begin, end), slice(width)
            step_rows = rows[index]
            x = pool.x.take(step_rows, axis=0).astype(self._dtype, copy=False)
            y = pool.y.take(step_rows, axis=0).astype(target_dtype, copy=False)

            padding = None
            if is_padded:
                padding = is_padding[index]
                x[padding] = 0
            yield Batch(x, y, padding, example_weights[index], None if loss_weights is None else loss_weights[index])

    def _shuffle(self, parties: Ints, epochs: Ints) -> tuple[Ints, Ints]:
        """Return the orders of the examples for some pairs of party and epoch, end to end, and where each pair's begins."""
        n_parties = len(self._steps)
        pairs, pair_indices = np.unique(epochs * n_parties + parties, return_inverse=True)
        pair_epochs, pair_parties = np.divmod(pairs, n_parties)

        sizes = self._sizes[pair_parties]
        orders = concatenate_permutations([self._rngs[party] for party in pair_parties.tolist()], sizes, pair_epochs)
        orders += np.repeat(self._offsets[pair_parties], sizes)
        order_starts = np.cumsum(sizes) - sizes
        return orders, order_starts[pair_indices]
