"""FedCM: federated learning with client-level momentum.

Source: Xu, Wang, Wang and Yao, "FedCM: Federated Learning with Client-level Momentum", 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Mean,
    OptimizerConstraint,
    Params,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    find_optimizer,
    get_positive_scalar,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    "Clients are stateless. Clipping does not bound one client's influence on the model, because the next momentum is"
    " divided by the clients' mean ``steps``.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedCM(Synchronous):
    """FedCM: every local step mixes the client's gradient with the previous round's global direction, to reduce drift.

    The server broadcasts the direction ``D`` with the model. With ``K`` the clients' mean number of local steps:

        local step   y <- y - lr * (alpha * g(y) + (1 - alpha) * D)
        server       D <- -mean(y - w) / (lr * K)

    DP aggregation stages do not release ``K``, so a plan that combines them with FedCM is rejected.

    *Differences from the paper*: clients are weighted by their numbers of examples, so that ``alpha = 1`` is FedAvg. The
    paper weights them equally, which is ``mean("uniform")``. Its clients all take the same number of steps, whereas ``K``
    is a mean here.

    >>> FedCM(rounds=50, cohort=10).alpha
    0.1

    Args:
        alpha: the weight of the local gradient, in (0, 1]; 1 is FedAvg.
        server_learning_rate: the factor on the mean update, positive.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD without momentum, or its learning rate varies within a round.
    """

    alpha: float = 0.1
    server_learning_rate: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.in_unit("FedCM.alpha", self.alpha, zero=False)
        validation.positive("FedCM.server_learning_rate", self.server_learning_rate)

    def requirements(self) -> Requirements:
        reason = "its client-level momentum assumes vanilla SGD steps"
        return Requirements(
            features={Feature.GRADIENT_CORRECTION, Feature.LR_SCALE},
            optimizer=OptimizerConstraint(reason=reason, waived_by=Feature.STEP_SIZES),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = find_optimizer(learner, unless=Feature.STEP_SIZES)
        alpha = self.alpha

        # Without a known optimizer, the learner traces its own SGD steps and reports their displacement.
        traces_sgd = optimizer is None
        scalar = "displacement" if traces_sgd else "steps"

        def slots(params: Params) -> Slots:
            return {"direction": np.zeros_like(params.flat)}

        def work(local: ClientRound) -> LocalWork:
            # alpha * (g + (1 / alpha - 1) D) = alpha * g + (1 - alpha) D
            direction = local.server_state["direction"]
            correction = direction * direction.dtype.type(1 / alpha - 1)
            return LocalWork(local.round, lr_scale=alpha, gradient_correction=correction, traces_sgd=traces_sgd)

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            # A traced displacement is alpha * lr * K.
            unit = 1 / alpha if optimizer is None else optimizer.get_learning_rate(round)
            direction = mean.delta * dtype(-1.0 / (unit * get_positive_scalar(mean, scalar, round)))
            return params.flat + dtype(self.server_learning_rate) * mean.delta, {"direction": direction}

        return Algorithm(step, slots, broadcast_state=("direction",), work=work, scalars=(scalar,))
