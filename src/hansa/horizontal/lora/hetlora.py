"""HetLoRA: federated LoRA with heterogeneous ranks, by zero-padding and norm-weighted averaging of the factors.

Source: Cho et al., "Heterogeneous LoRA for Federated Fine-tuning of On-Device Foundation Models", 2024
(arXiv 2401.06432).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Aggregation,
    Algorithm,
    Array,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Mean,
    Params,
    Requirements,
    Role,
    Slots,
    Synchronous,
    Tensor,
    ThreatModel,
    Update,
    get_positive_scalar,
)
from hansa.horizontal.lora.adapters import (
    add_roster_check,
    check_model_rank,
    check_ranks,
    compute_delta,
    find_adapters,
    truncate_rank,
)

THREAT_MODEL: Final = ThreatModel(
    "In addition, the server learns the norm of each client's adapters, or only the mean norm under secure"
    " aggregation. A client that reports a large norm dominates the average.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class HetLoRA(Synchronous):
    """HetLoRA: a client of rank ``r`` trains the first ``r`` rows of ``A`` and columns of ``B``; the rest are 0.

    Only adapters are exchanged, and the aggregation of the products is inexact.
    :class:`~hansa.horizontal.lora.flora.FLoRA` is exact, at the cost of exchanging a larger model.

    *Guarantees*: with equal ranks and equal norms, the result is the plain mean of the adapters.

    *Differences from the paper*: clients do not prune their own ranks, which the plan fixes. As in the paper, clients are
    weighted by the Frobenius norm of their products ``B A``, and not by their numbers of examples. Here one norm covers all
    of a client's adapters.

    >>> HetLoRA(rounds=20, cohort=4, ranks={"rural-clinic": 2}).ranks["rural-clinic"]
    2

    Args:
        ranks: the rank per client name; other clients use the model's full rank.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        ConfigError: a rank is below 1, above the model's or names an unknown client; or the model has no adapters.
        PlanError: the learner cannot start from a model other than the received one.
    """

    ranks: Mapping[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        check_ranks("HetLoRA", self.ranks)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        return add_roster_check("HetLoRA", self.ranks, Synchronous.roles(self, learner, aggregation))

    def requirements(self) -> Requirements:
        weights = ClientWeights("uniform", "required", scaled_by="the norm of their adapters")
        return Requirements(features={Feature.INITIAL_PARAMS}, weights=weights)

    def algorithm(self, learner: Learner) -> Algorithm:
        def truncate(local: ClientRound) -> Params:
            model = local.params.replaced(local.params.flat.copy())
            for adapter in find_adapters(model.layout, folds=False):
                truncate_rank(model, adapter, self.ranks.get(local.party))
            return model

        def work(local: ClientRound) -> LocalWork:
            return LocalWork(local.round, initial_params=truncate(local).flat)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            after = truncate(local) + update.delta.array
            layout = local.params.layout
            products = [compute_delta(after, adapter, 1.0) for adapter in find_adapters(layout, folds=False)]
            squared_norms = [float(np.square(product, dtype=np.float64).sum()) for product in products]
            norm = float(np.sqrt(sum(squared_norms)))

            # Each client weights its update by its norm, and the server divides by the mean norm.
            change = Tensor(after.flat - local.params.flat).scaled(norm, layout.trained)
            return Update(change, 1.0, {**update.scalars, "norm": norm}), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            factor = params.flat.dtype.type(1.0 / get_positive_scalar(mean, "norm", round))
            return params.flat + factor * mean.delta, slots

        def validate(params: Params) -> Slots:  # runs before any client trains
            check_model_rank("HetLoRA", self.ranks, params)
            return {}

        return Algorithm(step, validate, work=work, report=report, scalars=("norm",))
