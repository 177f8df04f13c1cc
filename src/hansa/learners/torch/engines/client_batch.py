"""The parties that train in one call, as every engine receives them, and the updates that come back.

A party is identified by its index in the call. Its *schedule* is its number of steps and their batch size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import NamedTuple, final

import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Rows, Tensor
from hansa.core.update import Update
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches


class TrainedGroup(NamedTuple):
    """Some parties of a call, with their deltas and mean training losses in the same order."""

    parties: list[int]
    deltas: Rows
    losses: list[float]


@final
@dataclass(frozen=True)
class ClientBatch:
    """The parties of one ``fit_many`` call that have examples.

    Args:
        config, cached: the training settings and the cached module.
        start: the received model: shared, shape (size,), or per party, shape (parties, size).
        datas, works, schedules, rngs: one per party.
    """

    config: TrainConfig
    cached: CachedModule
    start: torch.Tensor
    datas: Sequence[Examples]
    works: Sequence[LocalWork]
    schedules: Sequence[Minibatches]
    rngs: Sequence[Key]

    def __post_init__(self) -> None:
        _keep_freed_memory()

    def select(self, parties: list[int]) -> ClientBatch:
        """Return the batch of these parties, in this order."""
        if parties == list(range(len(self.datas))):
            return self

        return replace(
            self,
            start=self.start if self.start.ndim == 1 else self.start[parties],
            datas=[self.datas[party] for party in parties],
            works=[self.works[party] for party in parties],
            schedules=[self.schedules[party] for party in parties],
            rngs=[self.rngs[party] for party in parties],
        )

    def make_updates(self, groups: Sequence[TrainedGroup]) -> dict[int, Update]:
        """Return the update of each party of ``groups``."""
        updates = {}
        for parties, deltas, losses in groups:
            for row, party in enumerate(parties):
                schedule = self.schedules[party]
                scalars = {"loss": losses[row], "steps": float(schedule.steps)}
                updates[party] = Update(Tensor(None, deltas, row), float(schedule.examples), scalars)

        return updates


@cache
def _keep_freed_memory() -> None:
    """Make glibc retain freed memory, so that the next step avoids a page fault per page.

    Freeing a block below 32 MiB raises glibc's dynamic thresholds to that block's size.
    """
    torch.empty(31 << 20, dtype=torch.uint8)
