"""Local training for the parties of a call, in which one forward and backward pass serves several of them.

The model's own ``forward`` runs under ``torch.func.vmap`` with each party's weights, so it sees one party's batch, and may
mix that batch's examples, as BatchNorm does. :mod:`~hansa.learners.torch.accelerators.batched.rules` replaces the layers that
``vmap`` handles poorly.

The parties take their steps together. Each step is divided into *passes* that fit the CPU cache. Batches of different sizes
share a pass only if the model allows padding. Where too few parties remain for a pass, each runs the plain module.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise
from typing import Any, final

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from hansa.client.torch_internals import foreach_add_, foreach_copy_, get_own_buffers, get_own_parameters
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.tensor import Array, Dense
from hansa.learners.torch.accelerators.batched.dropout import Dropout, MaskStream
from hansa.learners.torch.accelerators.batched.rules import BatchingRules
from hansa.learners.torch.accelerators.costs import PassLimits
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.probe import ModelProbe, Trace
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.autograd import Gradients, differentiate
from hansa.learners.torch.engines.step.optimizer import FlatOptimizerStep, is_plain_sgd, make_optimizer_step
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.losses.logit_offsets import LogitOffsets
from hansa.learners.torch.losses.sample_weights import require_per_example, weighted
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import divide_into_windows, list_orders, rates

_PASS_COST = 2**16
"""The overhead of a pass, as the elements of the largest activation whose arithmetic takes as long."""


@final
@dataclass(slots=True)
class _Party:
    """One party's local training; ``row`` is its row in the matrix of weights, and ``batches`` index its examples."""

    row: int
    data: Examples
    work: LocalWork
    batches: list[npt.NDArray[np.int64]]
    rates: list[float]
    sample_weights: Array | None
    generator: torch.Generator
    optimizer: FlatOptimizerStep
    offsets: LogitOffsets | None
    loss_sum: float = 0.0

    def add_offsets(self, outputs: torch.Tensor) -> torch.Tensor:
        """Return the outputs of a batch as the loss receives them."""
        return outputs if self.offsets is None else self.offsets.add_to(outputs)

    def get_base_rows(self, step: int) -> Array:
        """Return the rows of a step's batch in the party's base arrays."""
        batch = self.batches[step]
        return batch if self.data.rows is None else self.data.rows[batch]


def fit_batched(batch: ClientBatch, probe: ModelProbe, limits: PassLimits) -> tuple[Dense, list[float]]:
    """Train each party; return deltas as rows, and mean training losses.

    The parties should be in descending order of their examples, since adjacent parties share a pass without a copy.
    """
    config = batch.config
    cached = batch.cached
    schedules = batch.schedules

    origins = batch.start.expand(len(schedules), -1)
    matrix = np.empty(origins.shape, cached.layout.dtype)  # NumPy asks for huge pages, which torch does not
    weights = torch.from_numpy(matrix).to(cached.device).copy_(origins)

    parties = []
    orders = list_orders(schedules, batch.rngs)
    for row, (data, work, schedule, rng) in enumerate(
        zip(batch.datas, batch.works, schedules, batch.rngs, strict=True)
    ):
        bounds = pairwise(accumulate(schedule.sizes(), initial=0))
        party = _Party(
            row=row,
            data=data,
            work=work,
            batches=[orders[row][first:last] for first, last in bounds],
            rates=rates(config.optimizer, work, schedule),
            sample_weights=data.normalized_weights(),
            generator=torch.Generator().manual_seed(seed_from(rng.child("torch"))),
            optimizer=FlatOptimizerStep(config, cached, origins[row], work),
            offsets=None if work.logit_offsets is None else LogitOffsets(work.logit_offsets, config.loss),
        )
        parties.append(party)

    cached.load(origins[0])
    cached.set_training(True)
    training = _Training(config, cached, probe, origins, weights, batch.works[0].trainable)
    try:
        with forked(cached.device, user_code=False), cached.track_gradients(training.trainable):
            for step in range(max(schedule.steps for schedule in schedules)):
                active = [party for party in parties if step < len(party.batches)]
                if len(active) < limits.least:
                    for party in active:
                        training.train_alone(party, range(step, len(party.batches)))
                    break

                for members in _divide_into_passes(probe, active, step, limits):
                    if len(members) >= limits.least:
                        training.step_together(members, step)
                    else:
                        for party in members:
                            training.train_alone(party, range(step, step + 1))
    finally:
        cached.reset()  # a recurrent layer keeps a list of the weights that it last used

    weights -= origins
    if config.buffers == "local":
        weights[[party.row for party in parties if not party.work.statistics], cached.trained_size :] = 0.0

    totals = [max(1, schedule.total_examples) for schedule in schedules]
    return Dense(weights.cpu().numpy()), [party.loss_sum / total for party, total in zip(parties, totals, strict=True)]


def _divide_into_passes(
    probe: ModelProbe, parties: list[_Party], step: int, limits: PassLimits
) -> Iterator[list[_Party]]:
    """Yield the parties of each pass of a step, with the largest batch first."""

    def get_size(party: _Party) -> int:
        return len(party.batches[step])

    def get_required_size(party: _Party) -> int | None:
        return None if _trace(probe, party, step).allows_padding else get_size(party)

    by_size = sorted(parties, key=get_size, reverse=True)
    for _, group in groupby(by_size, get_required_size):
        for similar in _limit_padding(list(group), step, probe.costs.activation, limits.least):
            # A pass may exceed its capacity where its parts would be too small to pay off.
            passes = max(1, min(math.ceil(len(similar) / limits.most), len(similar) // limits.least))
            for index in range(passes):
                yield similar[index * len(similar) // passes : (index + 1) * len(similar) // passes]


def _limit_padding(parties: list[_Party], step: int, activation: int, least: int) -> list[list[_Party]]:
    """Cut parties in descending order of batch size wherever that saves more padding than another pass costs."""
    sizes = [len(party.batches[step]) for party in parties]
    saved_examples = {cut: (sizes[0] - sizes[cut]) * (len(sizes) - cut) for cut in range(least, len(sizes) - least + 1)}
    cut = max(saved_examples, key=saved_examples.__getitem__, default=None)
    if cut is None or saved_examples[cut] * activation <= _PASS_COST:
        return [parties]

    halves = (parties[:cut], parties[cut:])
    return [part for half in halves for part in _limit_padding(half, step, activation, least)]


def _trace(probe: ModelProbe, party: _Party, step: int) -> Trace:
    return probe.trace(party.data.base[0], len(party.batches[step]))


@final
class _Training:
    """The steps of a call's parties.

    Args:
        config, cached, probe: the training settings, the module and its properties.
        origins, weights: each party's initial and current flat buffer, shape (parties, size).
        trains: the names of the tensors that are trained; None for all.

    Attributes:
        trainable: the module's parameters that are trained.
    """

    def __init__(
        self,
        config: TrainConfig,
        cached: CachedModule,
        probe: ModelProbe,
        origins: torch.Tensor,
        weights: torch.Tensor,
        trains: frozenset[str] | None,
    ) -> None:
        self._config = config
        self._cached = cached
        self._probe = probe
        self._origins = origins
        self._weights = weights
        self.trainable = cached.select_trainable(trains)

        # A tensor that is constant and equal at all parties, such as a positional encoding, stays the module's own.
        layout = cached.layout
        self._shapes = dict(zip(layout.names, layout.shapes, strict=True))
        self._sizes = [math.prod(shape) for shape in layout.shapes]
        parameters = layout.names[: len(cached.trained)]
        self._trained_names = [name for name in parameters if trains is None or name in trains]
        self._stacked_names = [*self._trained_names, *sorted(probe.changing_buffers)]
        if origins.stride(0):
            others = self._split(origins, [name for name in layout.names if name not in self._stacked_names])
            self._stacked_names += [name for name, stack in others.items() if (stack != stack[0]).any()]

        self._bindings = _list_bindings(cached.module, self._stacked_names)
        self._replaced_ids = frozenset(id(original) for *_, original in self._bindings)

    def step_together(self, parties: list[_Party], step: int) -> None:
        """Take one step of all ``parties`` in a single pass."""
        rows = [party.row for party in parties]
        are_adjacent = rows == list(range(rows[0], rows[0] + len(rows)))
        selection = slice(rows[0], rows[-1] + 1) if are_adjacent else rows

        # In the first step, the received model is one expanded row, which the kernels read only once.
        is_shared = step == 0 and not self._origins.stride(0)
        current = self._origins[: len(rows)] if is_shared else self._weights[selection]
        stacks = self._split(current, self._stacked_names)
        for name in self._probe.changing_buffers:
            stacks[name] = stacks[name].clone(memory_format=torch.contiguous_format)
        for name in self._trained_names:
            stacks[name] = stacks[name].detach().requires_grad_()

        x, y = self._load_batches(parties, step)
        outputs = self._run_stacked(parties, step, stacks, x)
        objective = self._sum_losses(parties, step, outputs, y)
        gradients = self._differentiate(objective, [stacks[name] for name in self._trained_names])

        for name, buffers in self._split(self._weights, sorted(self._probe.changing_buffers)).items():
            buffers[selection] = stacks[name].detach()
        if gradients:
            self._update(parties, step, gradients, selection if isinstance(selection, slice) else None)

    def train_alone(self, party: _Party, steps: range) -> None:
        """Take consecutive steps of one party in the plain module."""
        config = self._config
        cached = self._cached
        cached.load(self._weights[party.row])
        torch.set_rng_state(party.generator.get_state())

        take_step: Callable[[Gradients, float], None] = party.optimizer
        if is_plain_sgd(config, party.work):  # it has no state, and needs no flat gradient
            take_step = make_optimizer_step(config, cached, self._origins[party.row], party.work)

        for step, inputs, target in self._iter_own_batches(party, steps):
            compute_loss = config.loss.mean
            if party.sample_weights is not None:
                compute_loss = weighted(config.loss, torch.from_numpy(party.sample_weights[party.batches[step]]))

            outputs = cached.module(inputs.clone()).to(cached.dtype)
            loss = compute_loss(party.add_offsets(outputs), target)
            party.loss_sum += len(inputs) * loss.item()
            if self.trainable:
                take_step(differentiate(loss, self.trainable), party.rates[step])

        party.generator.set_state(torch.get_rng_state())
        self._weights[party.row] = cached.flat

    def _iter_own_batches(self, party: _Party, steps: range) -> Iterator[tuple[int, torch.Tensor, torch.Tensor]]:
        """Yield each of a party's ``steps`` with its features and targets."""
        features, targets = party.data.base
        for window in divide_into_windows(steps, len(party.batches[0]) * math.prod(party.data.shape)):
            # The features keep their memory order, on which the dropout masks depend.
            rows = np.concatenate([party.get_base_rows(step) for step in window])
            x = self._cached.features(features[rows])
            y = self._cached.targets(self._config.loss, tuple(x.shape[1:]), targets[rows])

            sizes = [len(party.batches[step]) for step in window]
            yield from zip(window, torch.split(x, sizes), torch.split(y, sizes), strict=True)

    def _differentiate(self, objective: torch.Tensor, stacks: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the gradients of the stacked parameters.

        Raises:
            NotBatchableError: the pass used one of the module's own parameters, which a plain list or a closure holds.
        """
        if not stacks:
            return []

        gradients = torch.autograd.grad(objective, [*stacks, *self.trainable], allow_unused=True)
        if any(gradient is not None for gradient in gradients[len(stacks) :]):
            raise NotBatchableError("its forward reaches a parameter through another reference than its layer's")

        pairs = zip(gradients, stacks, strict=False)
        return [torch.zeros_like(stack) if gradient is None else gradient for gradient, stack in pairs]

    def _split(self, matrix: torch.Tensor, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Return the named tensors in rows of flat buffers, each as a view of shape (rows, ...)."""
        if not names:
            return {}

        layout = self._cached.layout
        parts = dict(zip(layout.names, torch.split(matrix, self._sizes, 1), strict=True))
        return {name: parts[name].view(len(matrix), *self._shapes[name]) for name in names}

    def _load_batches(self, parties: list[_Party], step: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a step's features and targets, shape (parties, examples, ...). Padding repeats a batch's own examples."""
        width = len(parties[0].batches[step])
        features = []
        targets = []
        for party in parties:
            rows = party.get_base_rows(step)
            if len(rows) < width:
                rows = np.resize(rows, width)
            features.append(party.data.base[0][rows])
            targets.append(party.data.base[1][rows])

        x = self._cached.features(np.concatenate(features))
        y = self._cached.targets(self._config.loss, tuple(x.shape[1:]), np.concatenate(targets))
        return torch.unflatten(x, 0, (-1, width)), torch.unflatten(y, 0, (-1, width))

    def _run_stacked(
        self, parties: list[_Party], step: int, stacks: dict[str, torch.Tensor], x: torch.Tensor
    ) -> torch.Tensor:
        """Return the outputs of the module with each party's tensors on its batch, shape (parties, examples, ...)."""
        streams = [
            MaskStream(party.generator, len(party.batches[step]), _trace(self._probe, party, step).mask_layouts)
            for party in parties
        ]

        # This is torch.func.functional_call, except that the places of the tensors are looked up only once.
        def forward(tensors: dict[str, torch.Tensor], batch: torch.Tensor) -> Any:
            for namespace, key, name, _ in self._bindings:
                namespace[key] = tensors[name]
            with BatchingRules(Dropout(streams, width=len(batch)), self._replaced_ids):
                return self._cached.module(batch)

        try:
            outputs: torch.Tensor = torch.func.vmap(forward)(stacks, x)
        finally:
            for namespace, key, _, original in self._bindings:
                namespace[key] = original

        return outputs

    def _sum_losses(self, parties: list[_Party], step: int, outputs: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Record each party's batch loss, and return their sum, whose gradient is each party's own."""
        loss = self._config.loss
        sizes = [len(party.batches[step]) for party in parties]
        outputs = outputs.to(self._cached.dtype)
        if [party for party in parties if party.offsets is not None]:
            outputs = torch.stack(
                [party.add_offsets(part) for party, part in zip(parties, outputs.unbind(), strict=True)]
            )

        if loss.each is None:
            if any(party.sample_weights is not None for party in parties):
                require_per_example(loss)

            pairs = zip(outputs.unbind(), y.unbind(), sizes, strict=True)
            losses = torch.stack([loss.mean(output[:size], target[:size]) for output, target, size in pairs])
        else:
            shares = np.zeros(y.shape[:2], self._cached.layout.dtype)
            for share, party, size in zip(shares, parties, sizes, strict=True):
                sample_weights = 1.0 if party.sample_weights is None else party.sample_weights[party.batches[step]]
                share[:size] = sample_weights / size

            example_losses = loss.each(outputs.flatten(0, 1), y.flatten(0, 1))
            losses = (example_losses.view(shares.shape) * torch.from_numpy(shares).to(outputs.device)).sum(1)

        for party, size, value in zip(parties, sizes, losses.tolist(), strict=True):
            party.loss_sum += size * value
        return losses.sum()

    def _update(self, parties: list[_Party], step: int, gradients: Sequence[torch.Tensor], rows: slice | None) -> None:
        """Apply the optimizer's step to stacked gradients; ``rows`` are the parties' if they are adjacent."""
        step_rates = {party.rates[step] for party in parties}
        is_plain = all(is_plain_sgd(self._config, party.work) and not party.work.proximal for party in parties)
        if is_plain and rows is not None and len(step_rates) == 1:
            stacks = self._split(self._weights[rows], self._trained_names)
            foreach_add_(list(stacks.values()), list(gradients), alpha=-step_rates.pop())
            return

        # The optimizer itself clears the gradients of frozen tensors.
        flat_gradients = self._weights.new_empty((len(parties), self._weights.shape[1]))
        foreach_copy_(list(self._split(flat_gradients, self._trained_names).values()), list(gradients))
        size = self._cached.trained_size
        for party, gradient in zip(parties, flat_gradients[:, :size], strict=True):
            party.optimizer.apply(self._weights[party.row, :size], gradient, party.rates[step])


def _list_bindings(module: nn.Module, names: Sequence[str]) -> list[tuple[dict[str, Any], str, str, torch.Tensor]]:
    """Return each place that holds one of the named tensors: the dict, the key, the name and the tensor.

    A tied weight has several places.
    """
    tensors: dict[str, torch.Tensor] = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    names_by_id = {id(tensors[name]): name for name in names}

    bindings: list[tuple[dict[str, Any], str, str, torch.Tensor]] = []
    for layer in module.modules():
        for namespace in (get_own_parameters(layer), get_own_buffers(layer)):
            for key, tensor in namespace.items():
                if tensor is not None and id(tensor) in names_by_id:
                    bindings.append((namespace, key, names_by_id[id(tensor)], tensor))

    return bindings
