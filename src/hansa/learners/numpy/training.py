"""The batched NumPy engine, which trains many parties in lockstep.

For small models, the cost of a training step is mostly the overhead of NumPy's calls. This engine therefore keeps all
parties' parameters in one matrix, with a row per party, and takes the same step of all parties with one set of calls.
:mod:`hansa.learners.numpy.reference` computes the same result one party at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.local_step import VectorizedRule
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.numpy import optimizer_step
from hansa.learners.numpy.batches import Ints, LockstepBatches, Pool
from hansa.learners.numpy.network import Layer, Network, gradient
from hansa.learners.optimizers import Optimizer, learning_rate
from hansa.learners.training.logit_offsets import stack_offsets
from hansa.learners.training.minibatches import Minibatches, minibatches
from hansa.learners.training.step_rules import RuleRunner, apply_vectorized_rule

_MAX_ACTIVATIONS = 2**22
"""The target number of activations of the widest layer per pass."""
_CACHE_PARAMS = 3 * 2**16
"""The number of parameters per optimizer call, sized to stay in the CPU cache."""


@final
@dataclass(frozen=True, slots=True)
class TrainConfig:
    """The network and the settings of a built-in learner."""

    network: Network
    optimizer: Optimizer
    batch_size: int
    epochs: int

    def plan_batches(self, examples: int, work: LocalWork) -> Minibatches:
        """Return the minibatches of a party with at least one example."""
        return minibatches(examples, work, batch_size=self.batch_size, epochs=self.epochs, steps=None, drop_last=False)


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


def train(
    config: TrainConfig,
    flat: Array,
    pool: Pool,
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
    runners: Sequence[RuleRunner | None] = (),
) -> TrainResult:
    """Train each party from ``flat``: shared, shape (size,), or per party, shape (parties, size).

    If a work has ``initial_params``, training begins there and ``flat`` is only the centre of the proximal term.
    ``runners`` has an entry for each party if any has a step rule.

    Parties are sorted by descending step count, so the active ones are always the leading rows and parameters need no
    mask. Padding in short batches gets a loss weight of 0.
    """
    parties = len(works)
    optimizer = config.optimizer
    plan = _plan_steps(config, pool, works)

    # Sort the parties: ``order`` gives the party of each row, and ``row_of_party`` is its inverse.
    order = np.lexsort((-plan.sizes, -plan.steps))
    row_of_party = np.empty(parties, np.int64)
    row_of_party[order] = np.arange(parties)
    is_already_sorted = (order == np.arange(parties)).all()
    sorted_works = [works[party] for party in order]
    sorted_runners = [runners[party] for party in order] if runners else []
    sorted_weights = None if pool.weights is None else [pool.weights[party] for party in order]
    batches = LockstepBatches(
        pool=Pool(pool.x, pool.y, [pool.rows[party] for party in order], sorted_weights),
        rngs=[rngs[party] for party in order],
        batch_sizes=plan.batch_sizes[order],
        steps=plan.steps[order],
        steps_per_order=plan.steps_per_order[order],
        dtype=flat.dtype,
    )

    centre = np.broadcast_to(flat, (parties, flat.shape[-1]))
    if flat.ndim > 1 and not is_already_sorted:
        centre = centre[order]

    models = _Models(config, sorted_works, centre)
    offsets = stack_offsets(sorted_works, config.network.widths[-1])
    loss_sums = np.zeros(parties)

    # A schedule over rounds does not change during local training, so a rate that all parties share is computed once.
    round_rate = None
    if optimizer.schedule.over == "rounds":
        round_rate = _rates(optimizer, sorted_works, np.zeros(parties, np.int64), 0, flat.dtype)

    leading = models.select_leading(parties)
    with np.errstate(over="ignore", invalid="ignore", divide="ignore", under="ignore"):
        for step, (x, y, is_padding, example_weights, loss_weights) in enumerate(batches):
            # Steps change the weights in place, so the views last until a party finishes.
            active = len(x)
            if active != len(leading.weights):
                leading = models.select_leading(active)
                offsets = None if offsets is None else offsets[:active]

            # Compute the gradient of each active party's mean loss on its next batch.
            losses = gradient(config.network, leading.layers, leading.grad_layers, x, y, example_weights, offsets)
            if loss_weights is not None:
                losses = losses * loss_weights
            if is_padding is not None:
                losses[is_padding] = 0.0
            loss_sums[:active] += np.add.reduce(losses, axis=1, dtype=np.float64)

            rate = round_rate
            if not isinstance(rate, float):
                epochs = step // plan.steps_per_epoch[order[:active]]
                rate = _rates(optimizer, sorted_works[:active], epochs, step, flat.dtype)

            if sorted_runners:
                backpropagate = partial(
                    gradient, config.network, x=x, target=y, example_weights=example_weights, logit_offsets=offsets
                )
                compute_gradients = partial(_compute_gradients, config.network, backpropagate)
                _apply_rules(sorted_runners[:active], step, leading.weights, leading.grads, rate, compute_gradients)

            for block in leading.blocks:
                models.take_step(step, block, rate)

        delta = np.subtract(models.weights, models.start, out=models.weights)

    if not is_already_sorted:
        # Reuse the gradient buffer: an allocation of this size costs as much as a step.
        delta = np.take(delta, row_of_party, axis=0, out=models.grads, mode="clip")

    mean_losses = loss_sums / np.maximum(batches.examples_seen, 1)
    return TrainResult(delta, mean_losses[row_of_party], plan.steps)


class _StepPlan(NamedTuple):
    """The length of the parties' trainings. Each array has an entry for each party.

    Args:
        sizes: the number of examples.
        batch_sizes: the number of examples in a step.
        steps: the number of local steps.
        steps_per_epoch: the steps that count as one epoch in a learning-rate schedule.
        steps_per_order: the steps after which the examples are shuffled again.
    """

    sizes: Ints
    batch_sizes: Ints
    steps: Ints
    steps_per_epoch: Ints
    steps_per_order: Ints


def _plan_steps(config: TrainConfig, pool: Pool, works: Sequence[LocalWork]) -> _StepPlan:
    """Return each party's batch size and number of steps."""
    sizes = np.array([len(rows) for rows in pool.rows])
    batch_sizes = np.array(
        [
            size if work.full_batch else work.batch_size or config.batch_size
            for size, work in zip(sizes, works, strict=True)
        ]
    )
    steps_per_epoch = -(-sizes // np.maximum(batch_sizes, 1))  # rounded up
    steps = np.array(
        [_steps(config, work, int(count)) for work, count in zip(works, steps_per_epoch, strict=True)], np.int64
    )

    # A party that samples each step's batch afresh needs a new order of its examples for every step.
    steps_per_order = steps_per_epoch.copy()
    for party, work in enumerate(works):
        if work.batches_per_step is not None and sizes[party]:
            batch_sizes[party] = config.plan_batches(int(sizes[party]), work).batch
            steps_per_order[party] = 1

    return _StepPlan(sizes, batch_sizes, steps, steps_per_epoch, steps_per_order)


class _Block(NamedTuple):
    """Views of the parameters, gradients and optimizer states of the parties ``rows``."""

    rows: slice
    weights: Array
    grads: Array
    state: optimizer_step.State


class _LeadingRows(NamedTuple):
    """Views of the parameters and gradients of the parties that are still training: whole, by layer, and in blocks."""

    weights: Array
    grads: Array
    layers: list[Layer]
    grad_layers: list[Layer]
    blocks: list[_Block]


@final
class _Models:
    """The parties' parameters and optimizer states, with a row for each party.

    Args:
        config: the network and its optimizer.
        works: one per party.
        centre: the received models, shape (parties, size).

    Attributes:
        start: the parameters before the first step.
        weights: the current parameters, which :meth:`take_step` changes in place.
        grads: the buffer for the loss gradients of the next step.
    """

    def __init__(self, config: TrainConfig, works: Sequence[LocalWork], centre: Array) -> None:
        self.start = _starts(centre, works)
        self.weights = self.start.copy()
        self.grads = np.empty_like(self.weights)

        self._network = config.network
        self._optimizer = config.optimizer
        self._state, self._earlier_steps = optimizer_step.resume(config.optimizer, self.weights, works)
        self._terms = _Terms(works, centre)
        self._is_plain_sgd = optimizer_step.is_plain(config.optimizer)
        self._frozen = _frozen_mask(works, config.network, centre.dtype.name)

    def select_leading(self, parties: int) -> _LeadingRows:
        """Return views of the first ``parties`` rows."""
        weights = self.weights[:parties]
        grads = self.grads[:parties]
        return _LeadingRows(
            weights=weights,
            grads=grads,
            layers=self._network.layers(weights),
            grad_layers=self._network.layers(grads),
            blocks=self._split_into_blocks(parties),
        )

    def _split_into_blocks(self, parties: int) -> list[_Block]:
        """Return the first ``parties`` rows in blocks, each of which stays in the CPU cache during its step."""
        parties_per_block = max(1, _CACHE_PARAMS // self.weights.shape[1])

        blocks = []
        for first in range(0, parties, parties_per_block):
            rows = slice(first, min(first + parties_per_block, parties))
            state = tuple(buffer[rows] for buffer in self._state)
            blocks.append(_Block(rows, self.weights[rows], self.grads[rows], state))
        return blocks

    def take_step(self, step: int, block: _Block, rate: Array | float) -> None:
        """Add the algorithm's terms to a block's gradients, and take the optimizer's step."""
        rows, weights, grads, state = block
        terms = self._terms
        block_rate = rate if isinstance(rate, float) else rate[rows]
        if self._is_plain_sgd and terms.shared_proximal and isinstance(block_rate, float):
            # The loss gradient is already computed, so moving the weights first is equivalent and cheaper.
            optimizer_step.apply_proximal_step(weights, terms.centre[0], block_rate * terms.shared_proximal)
        else:
            terms.add(weights, grads, rows)

        index = step if self._earlier_steps is None else step + self._earlier_steps[rows]
        optimizer_step.step(self._optimizer, weights, grads, state, block_rate, index)
        if self._frozen is not None:
            np.copyto(weights, self.start[rows], where=self._frozen[rows])


def _apply_rules(
    runners: Sequence[RuleRunner | None],
    step: int,
    weights: Array,
    grads: Array,
    rate: Array | float,
    compute_gradients: Callable[[Array], Array],
) -> None:
    """Replace each party's row of ``grads`` with the result of its step rule, if it has one."""
    rules = [None if runner is None else runner.rule for runner in runners]
    first = rules[0]
    if isinstance(first, VectorizedRule) and isinstance(rate, float) and all(rule == first for rule in rules):
        grads[...] = apply_vectorized_rule(first, weights, rate, grads, compute_gradients)
        return

    for row, runner in enumerate(runners):
        if runner is not None:
            own_rate = rate if isinstance(rate, float) else float(rate[row, 0])
            grads[row] = runner.apply(step, weights[row], own_rate, grads[row])


def _compute_gradients(network: Network, backpropagate: Callable[..., Array], weights: Array) -> Array:
    """Return the gradients at other weights, on the batches to which ``backpropagate`` is bound."""
    grads = np.empty(weights.shape, weights.dtype)
    backpropagate(network.layers(weights), network.layers(grads))
    return grads


def gradients(network: Network, flat: Array, pool: Pool) -> Array:
    """Return each party's full-batch gradient at ``flat``, L2 penalty included: shape (parties, size).

    Parties of similar size are batched together and padded with zero-weight examples.
    """
    sizes = np.array([len(rows) for rows in pool.rows])
    grads = np.zeros((len(sizes), len(flat)), flat.dtype)
    layers = network.layers(flat[None])

    # The largest parties come first. Those without examples are left out, and keep a gradient of zero.
    remaining = np.argsort(-sizes, kind="stable")[: np.count_nonzero(sizes)]
    while len(remaining):
        padded_size = sizes[remaining[0]]
        group_size = max(1, _MAX_ACTIVATIONS // (padded_size * max(network.widths)))
        group, remaining = np.split(remaining, [group_size])

        is_example = np.arange(padded_size) < sizes[group, None]
        rows = np.zeros((len(group), padded_size), np.int64)
        rows[is_example] = np.concatenate([pool.rows[party] for party in group])

        example_weights = is_example / sizes[group, None]
        if pool.weights is not None:
            example_weights[is_example] *= np.concatenate([pool.weights[party] for party in group])
        example_weights = example_weights.astype(flat.dtype)

        x = np.take(pool.x, rows, axis=0).astype(flat.dtype, copy=False)
        x[~is_example] = 0
        y = np.take(pool.y, rows, axis=0)

        group_grads = grads[group]
        with np.errstate(over="ignore", invalid="ignore", under="ignore"):
            if y.dtype.kind != "i":
                y = y.astype(flat.dtype)
            gradient(network, layers, grads=network.layers(group_grads), x=x, target=y, example_weights=example_weights)

        grads[group] = group_grads

    return grads


def _steps(config: TrainConfig, work: LocalWork, steps_per_epoch: int) -> int:
    """Return a party's number of local steps, which is 0 if it has no examples."""
    if steps_per_epoch == 0:
        return 0
    if work.steps is not None:
        return work.steps

    epochs = config.epochs if work.epochs is None else work.epochs
    return steps_per_epoch * epochs


def _starts(centre: Array, works: Sequence[LocalWork]) -> Array:
    """Return each party's starting point, shape (parties, size): its work's ``initial_params``, or else its centre."""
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
        shared_proximal: the proximal coefficient if all parties share it and the centre, and none has a linear term;
            else 0.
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

        coefficients = {work.proximal for work in works}
        has_shared_centre = centre.strides[0] == 0  # one row is broadcast to all parties
        self.shared_proximal = 0.0
        if len(coefficients) == 1 and has_shared_centre and self.linear is None:
            self.shared_proximal = coefficients.pop()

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
