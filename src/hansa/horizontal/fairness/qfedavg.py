"""q-FedAvg: q-fair federated learning, which upweights clients with a high loss.

Source: Li, Sanjabi, Beirami and Smith, "Fair Resource Allocation in Federated Learning", ICLR 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Mean,
    OptimizerConstraint,
    OptimizerInfo,
    Params,
    Quorum,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    find_optimizer,
    get_positive_scalar,
    validation,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "In addition, a client's ``curvature`` reveals how high its loss is. Clipping does not bound one client's"
    " influence on the model, because the step is divided by the clients' mean ``curvature``.",
    extends="hansa.horizontal.engine.server",
)

_EPS: Final = 1e-10
"""Added to each loss, as in the authors' code, so that any power of it is defined."""


@final
@dataclass(frozen=True, kw_only=True)
class QFedAvg(Synchronous):
    """q-FedAvg: minimize ``sum(F_i^(q + 1)) / (q + 1)`` over the clients' training losses ``F_i``, to even them out.

    With the client updates ``d_i``, ``F_i`` taken at the global model, and ``L = 1 / learning rate``:

        h_i = F_i^q + q * F_i^(q - 1) * L * ||d_i||^2
        w <- w + sum(F_i^q * d_i) / sum(h_i)

    ``q = 0`` is FedAvg with a uniform mean.

    The fixed-point encoding of secure aggregation would round small values to 0, so clients divide ``F_i^q * d_i`` and
    ``h_i`` by the previous round's mean ``h_i``, which the server broadcasts. The first round has no such scale, so
    there ``F_i^q`` should exceed 1e-6. Clipping applies after this rescaling. DP aggregation stages do not release
    ``h_i``, so a plan that combines them with q-FedAvg is rejected.

    *Differences from the paper*: apart from ``F_i^q``, the sampled clients have equal weights, as in the paper. The paper
    samples them in proportion to their numbers of examples, which is :class:`~hansa.horizontal.engine.sampling.Weighted`;
    the default sampling is uniform.

    >>> QFedAvg(rounds=50, cohort=10, q=2.0).q
    2.0

    Args:
        q: the fairness parameter, at least 0; larger values give more uniform client losses with a higher mean.
        client_learning_rate: ``1 / L`` for a learner that runs its own loop, such as a Flower app. ``F_i`` is then the
            loss that training reports, as in Flower. None takes the learning rate of the learner's optimizer.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD without momentum, its learning rate varies within a round, or the learner
            uses DP-SGD.
    """

    quorum: Quorum = 0.66
    q: float = 1.0
    client_learning_rate: float | None = None

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("QFedAvg.q", self.q)
        if self.client_learning_rate is not None:
            validation.positive("QFedAvg.client_learning_rate", self.client_learning_rate)

    def requirements(self) -> Requirements:
        rejects_dp_sgd = "reveals each client's loss"
        weights = ClientWeights("uniform", scaled_by="their loss to the power q")
        if self.client_learning_rate is not None:
            return Requirements(rejects_dp_sgd=rejects_dp_sgd, weights=weights)

        reason = "it estimates the Lipschitz constant from the SGD learning rate"
        return Requirements(
            features={Feature.TRAINING_LOSS},
            optimizer=OptimizerConstraint(reason=reason, waived_by=Feature.STEP_SIZES),
            rejects_dp_sgd=rejects_dp_sgd,
            weights=weights,
            remedy="set client_learning_rate",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        q = self.q
        declared_rate = self.client_learning_rate
        if declared_rate is None:
            # None if the learner runs the user's own optimizer, whose learning rate each training then reports.
            optimizer = find_optimizer(learner, unless=Feature.STEP_SIZES)
        else:
            optimizer = OptimizerInfo(kind="SGD", learning_rate=declared_rate)

        def init_server_state(params: Params) -> Slots:
            return {"scale": np.ones(1)}

        def get_loss(local: ClientRound, update: Update) -> float:
            if declared_rate is None:
                return local.losses[0]
            if "loss" not in update.scalars:
                raise ConfigError("QFedAvg.client_learning_rate needs a learner that reports its training loss")
            return update.scalars["loss"]

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            loss = get_loss(local, update) + _EPS
            trained = local.params.layout.trained
            squared_norm = float(np.square(update.delta.array[:trained], dtype=np.float64).sum())

            # F_i^q and h_i, both divided by the server's scale.
            factor = loss**q / float(local.server_state["scale"][0])
            rate = update.scalars["base_rate"] if optimizer is None else optimizer.get_learning_rate(local.round)
            curvature = factor * (1 + q * squared_norm / (loss * rate))

            delta = update.delta.scaled(factor, trained) if q else update.delta
            return Update(delta, 1.0, {**update.scalars, "curvature": curvature}), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            curvature = get_positive_scalar(mean, "curvature", round)
            flat = params.flat + params.flat.dtype.type(1.0 / curvature) * mean.delta
            return flat, {"scale": slots["scale"] * curvature}

        return Algorithm(
            step,
            init_server_state,
            broadcast_state=("scale",),
            work=lambda local: LocalWork(local.round, traces_sgd=optimizer is None),
            report=report,
            scalars=("curvature",),
            models_to_score=(lambda local: (local.params.flat,)) if declared_rate is None else None,
        )
