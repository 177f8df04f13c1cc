"""FLoRA: federated LoRA with heterogeneous ranks, merged into the base weights every round.

Source: Wang et al., "FLoRA", 2024 (arXiv 2409.05976).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

from hansa.algorithms import (
    PARTIAL_TRAINING,
    Aggregation,
    Algorithm,
    ClientRound,
    Layout,
    Learner,
    LocalWork,
    Params,
    Requirements,
    Role,
    Slots,
    Synchronous,
    Tensor,
    ThreatModel,
    Update,
    fedavg_step,
    validation,
)
from hansa.errors import ConfigError
from hansa.horizontal.lora.adapters import (
    add_roster_check,
    check_model_rank,
    check_ranks,
    compute_delta,
    find_adapters,
    list_base_weights,
    resolve_scale,
    truncate_rank,
)

THREAT_MODEL: Final = ThreatModel(
    "The plan reveals every client's rank to all parties.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FLoRA(Synchronous):
    """FLoRA: exact aggregation of LoRA adapters whose ranks differ between clients.

    The effective weight is ``W + scale * B A``. In each round a client starts from a random ``A`` and ``B = 0``, trains
    both, and sends ``scale * B A`` as its update to ``W``. The run's model keeps its initial adapters, with ``B = 0``:
    everything learned is merged into ``W``.

    *Guarantees*: the update to each effective weight is the mean of the clients' products, whatever their ranks, with
    or without secure aggregation. A product has at most the client's rank, so ``powersgd`` at the largest rank before
    the mean sends it losslessly as two low-rank factors.

    ``broadcast=hs.powersgd(...)`` also sends factors to returning clients, and is lossless if its rank is the sum of
    the clients' ranks. A client's first download, and a model sent for evaluation, still hold the dense matrices.

    *Differences from the paper*: in the paper the server stacks the clients' factors, and the product of the stacks is the
    mean of the products. Here each client sends its product, so the server needs no individual update. As in the paper,
    clients are weighted by their numbers of examples.

    >>> FLoRA(rounds=20, cohort=4, ranks={"rural-clinic": 2}).ranks["rural-clinic"]
    2

    Args:
        ranks: the rank per client name; other clients use the model's full rank.
        scale: ``alpha / rank`` for a custom model, the same for all clients; None takes it from
            :class:`~hansa.learners.LoRA`, which needs ``exchange_base_weights=True``.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        ConfigError: a rank is below 1, above the model's or names an unknown client; the scale is unknown; or the
            exchanged model has no adapters with base weights, or has adapters that are already trained.
        PlanError: the learner cannot train a subset of its tensors.
    """

    ranks: Mapping[str, int] = field(default_factory=dict)
    scale: float | None = None

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        check_ranks("FLoRA", self.ranks)
        if self.scale is not None:
            validation.positive("FLoRA.scale", self.scale)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        return add_roster_check("FLoRA", self.ranks, Synchronous.roles(self, learner, aggregation))

    def requirements(self) -> Requirements:
        return Requirements(features=PARTIAL_TRAINING)

    def algorithm(self, learner: Learner) -> Algorithm:
        scale = resolve_scale(learner, self.scale, "FLoRA")

        def reinitialize(local: ClientRound) -> Params:
            """Return the received model with reinitialized adapters at the client's rank."""
            model = local.params.replaced(local.params.flat.copy())
            generator = local.rng.child("adapters").generator()
            for adapter in find_adapters(model.layout):
                a = model[adapter.a]
                # Shuffling the initial values gives a new random A with the model's own initial distribution.
                a[...] = generator.permutation(a.ravel()).reshape(a.shape)
                truncate_rank(model, adapter, self.ranks.get(local.party))

            return model

        def work(local: ClientRound) -> LocalWork:
            layout = local.params.layout
            trainable = frozenset(layout.names) - list_base_weights(layout)
            return LocalWork(local.round, trainable=trainable, initial_params=reinitialize(local).flat)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            change = update.delta.array.copy()
            after = reinitialize(local) + change
            views = local.params.layout.views(change)
            for adapter in find_adapters(after.layout):
                views[adapter.w][...] = compute_delta(after, adapter, scale)
                views[adapter.a][...] = 0
                views[adapter.b][...] = 0

            return Update(Tensor(change), update.weight, update.scalars), local.client_state

        return Algorithm(
            fedavg_step,
            self._validate,
            work=work,
            report=report,
            frozen_layers=_list_factors,
            derived_layers=list_base_weights,
        )

    def _validate(self, params: Params) -> Slots:
        """Validate the initial model before any client trains."""
        for adapter in find_adapters(params.layout):
            if params[adapter.b].any():
                raise ConfigError(
                    f"FLoRA needs untrained adapters, but {adapter.b!r} is not 0; merge them into the base first"
                )

        check_model_rank("FLoRA", self.ranks, params)
        return {}


def _list_factors(layout: Layout) -> frozenset[str]:
    return frozenset(name for adapter in find_adapters(layout) for name in (adapter.a, adapter.b))
