"""RoLoRA: alternating optimization of the two LoRA factors, which makes averaging exact.

Source: Chen et al., "RoLoRA", 2024 (arXiv 2409.02346).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Layout,
    Learner,
    LocalWork,
    Mean,
    Params,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    fedavg_step,
    match_tensors,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class RoLoRA(Synchronous):
    """RoLoRA: odd rounds train ``B`` and even rounds ``A``; other tensors, such as a classifier, train in every round.

    *Guarantees*: the aggregated ``B A`` is the mean of the clients' products, because they all share the frozen factor.
    DP noise on the aggregate does not change the frozen factor.

    *Differences from the paper*: clients are weighted by their numbers of examples, as in FedAvg over the adapters. The
    paper weights them equally, which is ``mean("uniform")``. The aggregation is exact with either.

    >>> RoLoRA(rounds=50, cohort=10).alternating_tensors
    ('*lora_B*', '*lora_A*')

    Args:
        alternating_tensors: glob patterns of the tensors trained in the first round, the second, and so on, cyclically.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        ConfigError: there are fewer than two patterns, or one matches no tensor.
        PlanError: the learner cannot train a subset of its tensors.
    """

    alternating_tensors: tuple[str, ...] = ("*lora_B*", "*lora_A*")

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        if len(self.alternating_tensors) < 2:
            raise ConfigError(
                f"RoLoRA.alternating_tensors must have at least two patterns, not {self.alternating_tensors!r}"
            )

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.FROZEN_TENSORS})

    def algorithm(self, learner: Learner) -> Algorithm:
        def work(local: ClientRound) -> LocalWork:
            layout = local.params.layout
            return LocalWork(local.round, trainable=frozenset(layout.names) - self._list_frozen(layout, local.round))

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            flat, slots = fedavg_step(params, slots, mean, round, participation_fraction)
            model = params.replaced(flat)
            for name in self._list_frozen(params.layout, round):
                model[name][...] = params[name]
            return model.flat, slots

        def validate(params: Params) -> Slots:  # runs before any client trains
            match_tensors(params.layout, self.alternating_tensors)
            return {}

        return Algorithm(step, validate, work=work)

    def _list_frozen(self, layout: Layout, round: int) -> frozenset[str]:
        """Return the names of the tensors that are frozen in this round."""
        active = self.alternating_tensors[(round - 1) % len(self.alternating_tensors)]
        return match_tensors(layout, self.alternating_tensors) - match_tensors(layout, (active,))
