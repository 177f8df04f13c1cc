"""FedEx-LoRA: exact aggregation of LoRA adapters, by adding the averaging residual to the base weights.

Source: Singhal et al., "FedEx-LoRA", 2024 (arXiv 2410.09432).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Mean,
    Params,
    Requirements,
    Slots,
    Synchronous,
    Tensor,
    ThreatModel,
    Update,
    fedavg_step,
    validation,
)
from hansa.horizontal.lora.adapters import compute_delta, find_adapters, list_base_weights, resolve_scale

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class FedExLoRA(Synchronous):
    """FedEx-LoRA: FedAvg over both LoRA factors, with a residual that makes the aggregation exact.

    The effective weight is ``W + scale * B A``. Clients never train ``W``. The server sets:

        A <- mean(A_i),  B <- mean(B_i)
        W <- W + scale * (mean(B_i A_i) - B A)

    *Guarantees*: each effective weight is then the mean of the clients' effective weights under the aggregation
    weights, with or without secure aggregation. DP noise on the aggregate enters the effective weight once, not as a
    product of noisy factors.

    A client also sends a delta for ``W``, of at most twice the adapter rank. ``powersgd`` at that rank before the mean
    sends it as two low-rank factors; secure aggregation needs it dense.

    ``broadcast=hs.powersgd(...)`` also sends factors to returning clients, and is lossless if its rank is the sum of
    the ranks of all clients but one. A client's first download, and a model sent for evaluation, still hold the dense
    matrices.

    *Differences from the paper*: in the paper the server computes the residual from each client's factors. Here each client
    sends the change in its product ``B A``, so the residual follows from averages alone and secure aggregation applies.
    Clients are weighted by their numbers of examples, as in FedAvg over the adapters. The paper weights them equally, which
    is ``mean("uniform")``.

    >>> import hansa as hs
    >>> FedExLoRA(rounds=20, cohort=4).scale is None
    True
    >>> pipeline = hs.powersgd(16) | hs.mean()  # for adapters of rank 8

    Args:
        scale: ``alpha / rank`` for a custom model; None takes it from :class:`~hansa.learners.LoRA`, which needs
            ``exchange_base_weights=True``.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        ConfigError: the scale is unknown, or the exchanged model has no adapters with base weights.
        PlanError: the learner cannot train a subset of its tensors.
    """

    scale: float | None = None

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        if self.scale is not None:
            validation.positive("FedExLoRA.scale", self.scale)

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.FROZEN_TENSORS})

    def algorithm(self, learner: Learner) -> Algorithm:
        scale = resolve_scale(learner, self.scale, "FedExLoRA")

        def work(local: ClientRound) -> LocalWork:
            layout = local.params.layout
            return LocalWork(local.round, trainable=frozenset(layout.names) - list_base_weights(layout))

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            before = local.params
            change = update.delta.array.copy()
            after = before + change

            # W is not trained, so its part of the update carries the change in scale * B_i A_i.
            views = before.layout.views(change)
            for adapter in find_adapters(before.layout):
                views[adapter.w][...] = compute_delta(after, adapter, scale) - compute_delta(before, adapter, scale)

            return Update(Tensor(change), update.weight, update.scalars), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            flat, slots = fedavg_step(params, slots, mean, round, participation_fraction)

            # The step added the mean change of the clients' products to W. The new factors already hold a part of it.
            after = params.replaced(flat)
            for adapter in find_adapters(params.layout):
                after[adapter.w][...] -= compute_delta(after, adapter, scale) - compute_delta(params, adapter, scale)
            return after.flat, slots

        def validate(params: Params) -> Slots:  # runs before any client trains
            find_adapters(params.layout)
            return {}

        return Algorithm(step, validate, work=work, report=report, derived_layers=list_base_weights)
