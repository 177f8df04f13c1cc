"""The batched NumPy engine, which trains many parties in lockstep."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import final

import numpy as np
import numpy.typing as npt

from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.rng import Key, permutations
from hansa.core.tensor import Array
from hansa.learners.numpy import optimizer_step
from hansa.learners.numpy.network import Network, gradient
from hansa.learners.optimizers import Optimizer, learning_rate

Ints = npt.NDArray[np.int64]
_MAX_ACTIVATIONS = 1 << 22
"""The target number of activations of the widest layer per pass."""
_CACHE_PARAMS = 3 << 16
"""The number of parameters per optimizer call, sized to stay in the CPU cache."""


@final
@dataclass(frozen=True, slots=True)
class TrainConfig:
    """The network and the settings of a built-in learner."""

    network: Network
    optimizer: Optimizer
    batch_size: int
    epochs: int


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


@final
@dataclass(frozen=True, slots=True)
class TrainResult:
    """The result of one local training of several parties, in their order.

    Args:
        delta: new minus old parameters, shape (parties, size).
        loss: each party's running mean of the training loss, without penalties.
        steps: each party's number of steps.
    """

    delta: Array
    loss: npt.NDArray[np.float64]
    steps: Ints


def train(config: TrainConfig, flat: Array, pool: Pool, works: Sequence[LocalWork], rngs: Sequence[Key]) -> TrainResult:
    """Train each party from ``flat``: shared, shape (size,), or per party, shape (parties, size).

    If a work has a ``start``, training begins there and ``flat`` is only the centre of the proximal term.

    Parties are sorted by descending step count, so the active ones are always the leading rows and parameters need no
    mask. Padding in short batches gets a loss weight of 0.
    """
    parties = len(works)
    sizes = np.array([len(rows) for rows in pool.rows])
    batch = np.array([n if w.full_batch else config.batch_size for n, w in zip(sizes, works, strict=True)])
    per_epoch = -(-sizes // np.maximum(batch, 1))
    steps = np.array([_steps(config, w, int(s)) for w, s in zip(works, per_epoch, strict=True)], np.int64)
    order = np.lexsort((-sizes, -steps))
    rank = np.empty(parties, np.int64)
    rank[order] = np.arange(parties)
    ordered = [works[i] for i in order]
    batches = _Batches(
        pool=pool,
        rngs=[rngs[i] for i in order],
        order=order,
        sizes=sizes[order],
        batch=batch[order],
        per_epoch=per_epoch[order],
    )
    centre = np.broadcast_to(flat, (parties, flat.shape[-1]))
    if flat.ndim > 1 and (np.diff(order) < 0).any():
        centre = centre[order]

    start = _starts(centre, ordered)
    weights = start.copy()
    grads = np.empty_like(weights)
    state = optimizer_step.start(config.optimizer, weights)
    terms = _Terms(ordered, centre)
    is_plain_sgd = optimizer_step.is_plain(config.optimizer)
    frozen = _frozen_mask(ordered, config.network, flat.dtype.name)
    total = np.zeros(parties)
    by_round = config.optimizer.schedule.over == "rounds"
    first = np.zeros(parties, np.int64)

    round_rate = _rates(config.optimizer, ordered, first, 0, flat.dtype) if by_round else None
    with np.errstate(over="ignore", invalid="ignore", divide="ignore", under="ignore"):
        for index in range(int(steps.max(initial=0))):
            active = int(np.count_nonzero(steps > index))
            w = weights[:active]
            g = grads[:active]
            x, y, valid, count, factors = batches.read(index, active, flat.dtype)
            example_weights = valid / count[:, None]
            example_weights = (example_weights if factors is None else example_weights * factors).astype(flat.dtype)
            losses = gradient(
                config.network,
                layers=config.network.layers(w),
                grads=config.network.layers(g),
                x=x,
                target=y,
                example_weights=example_weights,
            )
            losses = losses if factors is None else losses * factors
            total[:active] += np.where(valid, losses, 0.0).sum(axis=1, dtype=np.float64)
            rate = round_rate
            if not isinstance(rate, float):  # else one rate holds for all parties and steps
                rate = _rates(config.optimizer, ordered[:active], index // per_epoch[order[:active]], index, flat.dtype)

            for rows in _cache_blocks(active, flat.shape[-1]):
                block = w[rows]
                block_grad = g[rows]
                block_rate = rate if isinstance(rate, float) else rate[rows]
                if is_plain_sgd and terms.shared_proximal and isinstance(block_rate, float):
                    # The loss gradient is already computed, so moving the weights first is equivalent and cheaper.
                    optimizer_step.apply_proximal_step(block, centre[0], block_rate * terms.shared_proximal)
                else:
                    terms.add(block, block_grad, rows)

                optimizer_step.step(
                    config.optimizer, block, block_grad, tuple(s[rows] for s in state), block_rate, index
                )
                if frozen is not None:
                    np.copyto(block, start[rows], where=frozen[rows])
        weights -= start

    examples_seen = np.maximum(batches.examples_seen, 1)

    # Reuse the gradient buffer: an allocation of this size costs as much as a step.
    sorted_already = (rank == np.arange(parties)).all()
    delta = weights if sorted_already else np.take(weights, rank, axis=0, out=grads, mode="clip")
    return TrainResult(delta, (total / examples_seen)[rank], steps)


def gradients(network: Network, flat: Array, pool: Pool) -> Array:
    """Return each party's full-batch gradient at ``flat``, L2 penalty included: shape (parties, size).

    Parties of similar size are batched together and padded with zero-weight examples.
    """
    sizes = np.array([len(rows) for rows in pool.rows])
    grads = np.zeros((len(sizes), len(flat)), flat.dtype)
    order = np.argsort(-sizes, kind="stable")[: np.count_nonzero(sizes)]
    layers = network.layers(flat[None])
    while len(order):
        width = sizes[order[0]]
        group, order = np.split(order, [max(1, _MAX_ACTIVATIONS // (width * max(network.widths)))])
        valid = np.arange(width) < sizes[group, None]
        indices = np.zeros((len(group), width), np.int64)
        indices[valid] = np.concatenate([pool.rows[party] for party in group])
        factors = valid / sizes[group, None]
        if pool.weights is not None:
            factors[valid] *= np.concatenate([pool.weights[party] for party in group])

        example_weights = factors.astype(flat.dtype)
        x = np.take(pool.x, indices, axis=0).astype(flat.dtype, copy=False)
        x[~valid] = 0

        y = np.take(pool.y, indices, axis=0)
        part = grads[group]
        with np.errstate(over="ignore", invalid="ignore", under="ignore"):
            gradient(
                network,
                layers,
                grads=network.layers(part),
                x=x,
                target=y if y.dtype.kind == "i" else y.astype(flat.dtype),
                example_weights=example_weights,
            )

        grads[group] = part

    return grads


def _cache_blocks(parties: int, size: int) -> Iterator[slice]:
    """Yield slices of parties whose parameters fit in the CPU cache together."""
    block = max(1, _CACHE_PARAMS // size)
    for first in range(0, parties, block):
        yield slice(first, min(first + block, parties))


def _steps(config: TrainConfig, work: LocalWork, per_epoch: int) -> int:
    if per_epoch == 0:
        return 0
    if work.steps is not None:
        return work.steps
    return per_epoch * (config.epochs if work.epochs is None else work.epochs)


def _starts(centre: Array, works: Sequence[LocalWork]) -> Array:
    """Return each party's starting point, shape (parties, size): its work's ``start``, or else its centre."""
    if all(work.initial_params is None for work in works):
        return centre
    rows = [
        row if work.initial_params is None else work.initial_params for row, work in zip(centre, works, strict=True)
    ]
    return np.stack(rows).astype(centre.dtype, copy=False)


@final
class _Terms:
    """The gradient of the algorithm's objective terms, ``proximal * (w - centre) + linear``, for many parties.

    Args:
        works: one per party.
        centre: the received models, shape (parties, size).

    Attributes:
        common: the proximal coefficient if all parties share it and the centre, and none has a linear term; else 0.
    """

    def __init__(self, works: Sequence[LocalWork], centre: Array) -> None:
        self.centre = centre
        proximal = np.array([[work.proximal] for work in works], centre.dtype)
        self.proximal = proximal if proximal.any() else None
        self.linear: Array | None = None

        if any(work.gradient_correction is not None for work in works):
            self.linear = np.zeros(centre.shape, centre.dtype)
            for row, work in zip(self.linear, works, strict=True):
                if work.gradient_correction is not None:
                    row += work.gradient_correction

        self.scratch = np.empty((0, 0), centre.dtype)
        factors = {work.proximal for work in works}

        # A row stride of 0 means that one centre is broadcast to all parties.
        self.shared_proximal = (
            factors.pop() if len(factors) == 1 and self.linear is None and not centre.strides[0] else 0.0
        )

    def add(self, weights: Array, grad: Array, rows: slice) -> None:
        """Add the terms' gradient at ``weights`` to ``grad`` in place, for the parties ``rows``."""
        if self.proximal is not None:
            if len(self.scratch) < len(weights):  # reused: allocating costs more than the addition
                self.scratch = np.empty_like(weights)
            drift = np.subtract(weights, self.centre[rows], out=self.scratch[: len(weights)])
            drift *= self.proximal[rows]
            grad += drift
        if self.linear is not None:
            grad += self.linear[rows]


def _frozen_mask(works: Sequence[LocalWork], network: Network, dtype: str) -> npt.NDArray[np.bool_] | None:
    """Return each party's mask of frozen parameters, or None if all are trained."""
    if all(work.trainable is None for work in works):
        return None
    layout = network.layout(dtype)
    rows = [make_frozen_mask(layout, work.trainable) for work in works]
    return np.stack([np.zeros(layout.size, np.bool_) if row is None else row for row in rows])


def _rates(
    optimizer: Optimizer, works: Sequence[LocalWork], epochs: Ints, index: int, dtype: np.dtype[np.generic]
) -> Array | float:
    """Return one rate for all parties if they agree, else one for each."""
    cache: dict[tuple[int, float, int], float] = {}
    rates = []
    for work, epoch in zip(works, epochs.tolist(), strict=True):
        key = (work.round, work.lr_scale, epoch)
        if key not in cache:
            cache[key] = learning_rate(optimizer, work, epoch, index)
        rates.append(cache[key])

    if len(set(rates)) == 1:
        return rates[0]
    return np.array(rates, dtype)[:, None]


class _Batches:
    """The minibatches of parties in training order; each party's key shuffles its epochs."""

    def __init__(self, pool: Pool, rngs: Sequence[Key], order: Ints, sizes: Ints, batch: Ints, per_epoch: Ints) -> None:
        self.pool = pool
        self.rngs = rngs
        self.sizes = sizes
        self.batch = batch
        self.per_epoch = np.maximum(per_epoch, 1)
        self.rows = np.zeros((len(order), int((self.per_epoch * batch).max(initial=0))), np.int64)
        self.unshuffled_rows = [pool.rows[i] for i in order]
        self.factors = None if pool.weights is None else np.zeros(self.rows.shape)
        self.unshuffled_factors = [] if pool.weights is None else [pool.weights[i] for i in order]
        self.epoch = np.full(len(order), -1, np.int64)
        self.examples_seen = np.zeros(len(order), np.int64)

    def read(
        self, index: int, active: int, dtype: np.dtype[np.generic]
    ) -> tuple[Array, Array, npt.NDArray[np.bool_], Ints, Array | None]:
        """Return features, targets, padding mask, batch sizes and loss weights for the first ``active`` parties."""
        epoch, batch_index = np.divmod(index, self.per_epoch[:active])

        # A full batch needs no reshuffling.
        full_batch = (self.epoch[:active] >= 0) & (self.per_epoch[:active] == 1)
        stale = np.flatnonzero((self.epoch[:active] != epoch) & ~full_batch)
        if len(stale):
            self._shuffle(stale, epoch[stale])

        start = batch_index * self.batch[:active]
        count = np.minimum(self.batch[:active], self.sizes[:active] - start)
        self.examples_seen[:active] += count
        columns = np.arange(int(count.max()))
        valid = columns < count[:, None]
        positions = np.where(valid, start[:, None] + columns, 0)
        rows = np.take_along_axis(self.rows[:active], positions, axis=1)
        x = np.take(self.pool.x, rows, axis=0).astype(dtype, copy=False)
        y = np.take(self.pool.y, rows, axis=0)
        if not valid.all():
            x[~valid] = 0

        factors = None if self.factors is None else np.take_along_axis(self.factors[:active], positions, axis=1)
        return x, y if y.dtype.kind == "i" else y.astype(dtype, copy=False), valid, count, factors

    def _shuffle(self, parties: Ints, epochs: Ints) -> None:
        """Draw new orders for ``parties``; those with equal (size, epoch) are drawn together."""
        groups: dict[tuple[int, int], list[int]] = {}
        for party, epoch in zip(parties.tolist(), epochs.tolist(), strict=True):
            groups.setdefault((int(self.sizes[party]), epoch), []).append(party)

        for (size, epoch), members in groups.items():
            orders = permutations([self.rngs[party] for party in members], size, epoch)
            plain = np.stack([self.unshuffled_rows[party] for party in members])
            self.rows[members, :size] = np.take_along_axis(plain, orders, axis=1)
            if self.factors is not None:
                factors = np.stack([self.unshuffled_factors[party] for party in members])
                self.factors[members, :size] = np.take_along_axis(factors, orders, axis=1)

        self.epoch[parties] = epochs
