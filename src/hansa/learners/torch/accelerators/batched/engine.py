"""The batched engine: the model's own ``forward`` under ``torch.func.vmap``, with a copy of the weights for each party."""

from __future__ import annotations

from typing import Final, final

import torch

from hansa.learners.torch.accelerators.batched.training import fit_batched
from hansa.learners.torch.accelerators.costs import PassLimits
from hansa.learners.torch.accelerators.interface import MIN_PARTIES, Accelerator
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches

_MAX_PARAMETERS: Final = 5_000_000
_MAX_ACTIVATION: Final = 2**17
"""The limit on the elements of a batch's largest activation."""


@final
class Batched(Accelerator):
    """Trains any model that passes the probe and that ``vmap`` can run, so none that branches on values."""

    name = "batched"

    @classmethod
    def is_worth_probing(cls, cached: CachedModule, parties: int) -> bool:
        return parties >= MIN_PARTIES and sum(map(torch.numel, cached.module.parameters())) <= _MAX_PARAMETERS

    def is_faster(self, schedule: Minibatches, parties: int) -> bool:
        costs = self.probe.costs
        return schedule.batch * costs.activation <= _MAX_ACTIVATION and costs.is_faster(parties, schedule.batch)

    def fit(self, batch: ClientBatch, parties: list[int], *, is_forced: bool) -> list[TrainedGroup]:
        largest_first = sorted(parties, key=lambda party: -batch.schedules[party].examples)
        examples = max(batch.schedules[party].batch for party in parties)
        if is_forced:
            limits = PassLimits(least=1, most=self.probe.costs.get_capacity(examples))
        else:
            limits = self.probe.costs.find_limits(len(parties), examples)

        deltas, losses = fit_batched(batch.select(largest_first), self.probe, limits)
        return [TrainedGroup(largest_first, deltas, losses)]
