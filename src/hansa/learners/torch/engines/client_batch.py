"""Dispatch of one call's parties to a training engine, in groups sized for the CPU cache.

The ``sequential`` engine trains one party at a time. The others train a group of parties in the same tensor operations:

- The *factored* engines, ``low_rank`` and ``layerwise``, can keep a dense layer's delta as low-rank factors; see
  :mod:`~hansa.learners.torch.engines.factored_updates`.
- The *stacked* engines, ``vectorized`` and ``compiled``, keep a full copy of the parameters for each party.
- The ``batched`` engine does too, and divides the parties anew for each step.

A party is identified by its index in the call. Its *schedule* is its number of steps and their batch size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import cast

import numpy as np
import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Rows, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.optimizers import SGD
from hansa.learners.torch.engines.batched.costs import PassLimits
from hansa.learners.torch.engines.batched.training import fit_batched
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.layerwise.training import DropoutMasks, count_working_elements, fit_layerwise
from hansa.learners.torch.engines.low_rank import fit_low_rank
from hansa.learners.torch.engines.minibatches import PaddedBatches
from hansa.learners.torch.engines.selection import (
    MIN_VECTORIZED_PARTIES,
    SMALL_MODEL_SIZE,
    EngineName,
    ModelAnalysis,
)
from hansa.learners.torch.engines.sequential import fit_sequential
from hansa.learners.torch.engines.softmax_regression import fit_softmax_regression, is_softmax_regression
from hansa.learners.torch.engines.vectorized import (
    StackedUpdates,
    Step,
    Terms,
    compiled_step,
    fit_vectorized,
    make_step,
    stack_logit_offsets,
)
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches

# The memory that one group may work on, by engine.
_FACTOR_BYTES = 12 * 2**20
_STACK_BYTES = 2 * 2**20
_LAYERWISE_BYTES = 10 * 2**20

_MAX_GROUP_SIZE = 256
_COMPILED_GROUP_SIZE = 5
"""A compiled step has fixed shapes, so it always trains this many parties."""
_MAX_STEP_RATIO = 2
"""The maximum ratio of step counts within a group, since all members are padded to the largest."""


@dataclass(frozen=True)
class ClientBatch:
    """The parties of one ``fit_many`` call.

    Args:
        config, cached: the training settings and the cached module.
        start: the received model: shared, shape (size,), or per party, shape (parties, size).
        datas, works, schedules, rngs: one per party; the schedule is None for a party without examples.
        analysis: the model analysis; the ``sequential`` engine needs none.
        allow_fallback: whether groups too small for a fast engine may fall back to ``sequential``.
    """

    config: TrainConfig
    cached: CachedModule
    start: torch.Tensor
    datas: Sequence[Examples]
    works: Sequence[LocalWork]
    schedules: Sequence[Minibatches | None]
    rngs: Sequence[Key]
    analysis: ModelAnalysis | None = None
    allow_fallback: bool = False

    def train(self, engine: EngineName, members: list[int], results: list[Update | None]) -> None:
        """Train the parties ``members`` with ``engine`` and write their updates to ``results``."""
        _keep_freed_memory()
        if engine == "sequential":
            self._store_updates(members, *self._fit_sequential(members), results)
            return

        analysis = self.analysis
        assert analysis is not None
        if engine == "batched":
            largest_first = sorted(members, key=lambda party: -self._get_schedule(party).examples)
            self._store_updates(largest_first, *self._fit_batched(largest_first, analysis), results)
            return

        groups = self._make_groups(engine, members, analysis)
        if engine in ("low_rank", "layerwise"):
            for group in groups:
                self._store_updates(group, *self._fit_factored(engine, group, analysis), results)
            return

        # For a few parties, stacking costs more than it saves.
        if self.allow_fallback and not self._has_equal_schedules:
            small_groups = [group for group in groups if len(group) < MIN_VECTORIZED_PARTIES]
            groups = [group for group in groups if len(group) >= MIN_VECTORIZED_PARTIES]
            if small_groups:
                self.train("sequential", _flatten(small_groups), results)

        if groups:
            x_shape = self.datas[members[0]].shape
            rows, losses = self._fit_stacked_groups(engine, groups, x_shape)
            self._store_updates(_flatten(groups), rows, losses, results)

    def _fit_stacked_groups(
        self, engine: EngineName, groups: list[list[int]], x_shape: tuple[int, ...]
    ) -> tuple[Rows, list[float]]:
        """Train each group with a stacked engine; return all parties' deltas and mean losses, group after group."""
        stacks: list[list[torch.Tensor]] = []
        losses: list[float] = []
        for group in groups:
            deltas, mean_losses = self._fit_stacked(engine, group, x_shape)
            # A compiled step has a fixed number of parties; those beyond the group's own are padding.
            stacks.append([part[: len(group)] for part in deltas])
            losses += mean_losses[: len(group)]

        dtype = np.dtype(str(self.start.dtype).removeprefix("torch."))
        return StackedUpdates(stacks, self.start.shape[-1], dtype), losses

    def _fit_sequential(self, members: list[int]) -> tuple[Rows, list[float]]:
        return fit_sequential(
            self.config,
            self.cached,
            start=self._start(members),
            datas=[self.datas[party] for party in members],
            works=[self.works[party] for party in members],
            schedules=[self._get_schedule(party) for party in members],
            rngs=[self.rngs[party] for party in members],
        )

    def _fit_batched(self, members: list[int], analysis: ModelAnalysis) -> tuple[Rows, list[float]]:
        assert analysis.probe is not None
        schedules = [self._get_schedule(party) for party in members]
        costs = analysis.probe.costs
        examples = max(schedule.batch for schedule in schedules)
        if self.allow_fallback:
            limits = costs.find_limits(len(members), examples)
        else:
            limits = PassLimits(least=1, most=costs.get_capacity(examples))

        try:
            return fit_batched(
                self.config,
                self.cached,
                analysis.probe,
                limits,
                start=self._start(members),
                datas=[self.datas[party] for party in members],
                works=[self.works[party] for party in members],
                schedules=schedules,
                rngs=[self.rngs[party] for party in members],
            )
        except Exception:  # the forward is the user's code, and these batches may take a branch that the trial did not
            if not self.allow_fallback:
                raise

        # If the fault lies in the model or the data, this raises the plain module's own error.
        return self._fit_sequential(members)

    def _fit_factored(self, engine: EngineName, group: list[int], analysis: ModelAnalysis) -> tuple[Rows, list[float]]:
        """Train one group with ``low_rank`` or ``layerwise``; return its parties' deltas and mean losses."""
        sgd = self.config.optimizer
        loss = self.config.loss
        assert isinstance(sgd, SGD)
        works = [self.works[party] for party in group]
        data = self._pad_batches(group, trim=True)
        if engine == "low_rank":
            assert analysis.chain is not None
            if is_softmax_regression(analysis.chain, loss, sgd, self.start, works, data):
                return fit_softmax_regression(analysis.chain, self.start, data)
            return fit_low_rank(analysis.chain, loss, sgd, self.start, works, data)

        assert analysis.graph is not None
        datas = [self.datas[party] for party in group]
        rngs = [self.rngs[party] for party in group]
        masks = DropoutMasks(analysis.graph, self.cached, datas, rngs)

        return fit_layerwise(analysis.graph, loss, sgd, self.start, works, data, masks)

    def _start(self, members: Sequence[int]) -> torch.Tensor:
        """Return the initial parameters of ``members``."""
        return self.start if self.start.ndim == 1 else self.start[members]

    def _fit_stacked(
        self, engine: EngineName, group: list[int], x_shape: tuple[int, ...]
    ) -> tuple[list[torch.Tensor], list[float]]:
        """Train one group with ``vectorized`` or ``compiled``; return the stacked deltas and the mean losses."""
        config = self.config
        assert isinstance(config.optimizer, SGD)
        works = [self.works[party] for party in group]
        terms = Terms.of(config.optimizer, works, config.clip_gradient)
        if engine == "vectorized":
            eager = partial(make_step, self.cached, config.loss, terms)
            return fit_vectorized(
                self.cached,
                make=eager,
                terms=terms,
                start=self._start(group),
                works=works,
                data=self._pad_batches(group),
                offsets=stack_logit_offsets(self.cached, config.loss, x_shape, works),
            )

        # Copies of the last party fill the group up to the compiled size.
        padded = group + [group[-1]] * (_COMPILED_GROUP_SIZE - len(group))
        works = [self.works[party] for party in padded]
        start = self._start(padded)
        data = self._pad_batches(padded, width=config.batch_size)
        offsets = stack_logit_offsets(self.cached, config.loss, x_shape, works)
        compiled = partial(self._get_compiled_step, x_shape, terms)
        try:
            return fit_vectorized(
                self.cached, make=compiled, terms=terms, start=start, works=works, data=data, offsets=offsets
            )
        except RuntimeError as error:
            cause = str(error).strip().partition("\n")[0]
            raise ConfigError(
                f"Torch.engine 'compiled' cannot compile this model ({cause}); use engine='vectorized'"
            ) from error

    def _get_compiled_step(self, x_shape: tuple[int, ...], terms: Terms, shared: bool, last: bool) -> Step:
        loss = self.config.loss
        key = (self.config, x_shape, terms, shared, last)
        return self.cached.steps.get(key, lambda: compiled_step(self.cached, loss, terms, shared, last))

    def _make_groups(self, engine: EngineName, members: list[int], analysis: ModelAnalysis) -> list[list[int]]:
        """Group ``members`` by similar step count, to limit padding."""
        if self._has_equal_schedules:
            max_size = self._max_group_size(engine, analysis, self._get_schedule(members[0]))
            return [members[first : first + max_size] for first in range(0, len(members), max_size)]

        schedules = {party: self._get_schedule(party) for party in members}

        def can_join(group: list[int], schedule: Minibatches) -> bool:
            has_room = len(group) < self._max_group_size(engine, analysis, schedule)
            fewest_steps = schedules[group[0]].steps
            return has_room and schedule.steps <= _MAX_STEP_RATIO * fewest_steps

        groups: list[list[int]] = []
        for party in sorted(members, key=lambda party: (schedules[party].steps, schedules[party].batch, party)):
            if groups and can_join(groups[-1], schedules[party]):
                groups[-1].append(party)
            else:
                groups.append([party])

        return groups

    def _max_group_size(self, engine: EngineName, analysis: ModelAnalysis, schedule: Minibatches) -> int:
        """Return how many parties with this schedule fit into the engine's memory budget."""
        if engine == "compiled":
            return _COMPILED_GROUP_SIZE

        traits = analysis.traits
        rank = schedule.steps * schedule.batch  # each example that a party processes adds one outer product
        if engine == "low_rank":
            party_bytes = self.start.itemsize * rank * traits.widths
            size = _FACTOR_BYTES // (party_bytes + 1)
        elif engine == "layerwise":
            assert analysis.graph is not None
            party_bytes = self.start.itemsize * count_working_elements(analysis.graph, schedule.batch, rank)
            size = _LAYERWISE_BYTES // party_bytes
        elif traits.gpu or traits.size <= SMALL_MODEL_SIZE:
            size = _MAX_GROUP_SIZE
        else:
            party_bytes = self.start.itemsize * self.start.shape[-1]
            size = max(_STACK_BYTES // party_bytes, _COMPILED_GROUP_SIZE)

        return max(1, min(size, _MAX_GROUP_SIZE))

    def _pad_batches(self, group: Sequence[int], width: int | None = None, trim: bool = False) -> PaddedBatches:
        """Return the group's minibatches, padded to ``width`` examples, or by default to its largest batch size."""
        schedules = cast(list[Minibatches], [self.schedules[party] for party in group])
        return PaddedBatches(
            cached=self.cached,
            loss=self.config.loss,
            optimizer=self.config.optimizer,
            datas=[self.datas[party] for party in group],
            works=[self.works[party] for party in group],
            schedules=schedules,
            rngs=[self.rngs[party] for party in group],
            width=width or max([schedule.batch for schedule in schedules]),
            # With unequal parties, per-step widths would each trigger a recompilation.
            trim=trim or self._has_equal_schedules,
        )

    @cached_property
    def _has_equal_schedules(self) -> bool:
        return self.schedules.count(self.schedules[0]) == len(self.schedules)

    def _get_schedule(self, party: int) -> Minibatches:
        schedule = self.schedules[party]
        assert schedule is not None
        return schedule

    def _store_updates(self, group: list[int], rows: Rows, losses: list[float], results: list[Update | None]) -> None:
        """Write an update to ``results`` for each party of ``group``, whose order ``rows`` and ``losses`` follow."""
        # Parties often share one schedule object, whose figures are then converted only once.
        schedule = None
        examples = 0.0
        steps = 0.0
        for index, party in enumerate(group):
            if self.schedules[party] is not schedule:
                schedule = self._get_schedule(party)
                examples = float(schedule.examples)
                steps = float(schedule.steps)
            results[party] = Update(Tensor(None, rows, index), examples, {"loss": losses[index], "steps": steps})


def _flatten(groups: list[list[int]]) -> list[int]:
    return [party for group in groups for party in group]


@cache
def _keep_freed_memory() -> None:
    """Make glibc retain freed memory, so that the next step avoids a page fault per page.

    Freeing a block below 32 MiB raises glibc's dynamic thresholds to that block's size.
    """
    torch.empty(31 << 20, dtype=torch.uint8)
