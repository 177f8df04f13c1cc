"""MimeLite: local steps with the server's momentum, which stays fixed during a round.

Source: Karimireddy, Jaggi, Kale, Mohri, Reddi, Stich and Suresh, "Mime: Mimicking Centralized Stochastic Algorithms
in Federated Learning", 2020.
"""

from __future__ import annotations

from collections.abc import Sequence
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
    Pass,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    add_to_trainable,
    get_optimizer,
    pack_vectors,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    "A client's contribution holds two vectors: its model update, and the full-batch gradient at the global model,"
    " from which examples are easier to reconstruct. Clipping bounds their joint norm.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class MimeLite(Synchronous):
    """MimeLite: clients apply the server's momentum in every local step, and only the server updates it.

    With the server's momentum buffer ``m`` and ``beta = momentum``:

        local step   y <- y - lr * ((1 - beta) * g(y) + beta * m)
        server       m <- (1 - beta) * mean(grad F_i(w)) + beta * m
                     w <- mean(y_i)

    A round costs each client one extra pass over its data and doubles its upload.

    *Differences from the paper*: clients are weighted by their number of examples, so that ``momentum = 0`` is FedAvg; the
    paper's equal weights are ``mean("uniform")``. The paper wraps any base optimizer, whereas this is its variant for SGD with
    momentum. Clipping and compression apply to the update and the gradient together. Clients keep no state that could disagree
    with the server's.

    >>> MimeLite(rounds=50, cohort=10).momentum
    0.9

    Args:
        momentum: in [0, 1); 0 is FedAvg.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD without momentum, its learning rate varies within a round, or the learner
            uses DP-SGD.
    """

    momentum: float = 0.9

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.in_unit("MimeLite.momentum", self.momentum, one=False)

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.STEPS, Feature.FULL_BATCH, Feature.LR_SCALE, Feature.GRADIENT_CORRECTION},
            optimizer=OptimizerConstraint(reason="its momentum is the server's"),
            rejects_dp_sgd="sends each client's exact gradient",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_optimizer(learner)
        beta = self.momentum

        def slots(params: Params) -> Slots:
            return {"momentum": np.zeros_like(params.flat)}

        def passes(local: ClientRound) -> Sequence[Pass]:
            # The first pass only measures the full-batch gradient at the global model; `report` reads it off the step.
            gradient_step = LocalWork(local.round, steps=1, full_batch=True)

            # (1 - beta) * (g + beta / (1 - beta) * m) = (1 - beta) * g + beta * m
            momentum = local.server_state["momentum"]
            correction = momentum * momentum.dtype.type(beta / (1 - beta))
            training = LocalWork(local.round, lr_scale=1 - beta, gradient_correction=correction)

            return Pass(gradient_step, sends=False, name="slope"), Pass(training)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            step = local.pass_updates["slope"][: local.params.layout.trained]
            gradient = step * step.dtype.type(-1 / optimizer.get_learning_rate(local.round))
            return Update(pack_vectors(update.delta.array, gradient), update.weight, update.scalars), {}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            trained = params.layout.trained
            gradient = mean.delta[trained : 2 * trained]
            momentum = add_to_trainable(slots["momentum"] * dtype(beta), dtype(1 - beta) * gradient)
            return add_to_trainable(params.flat, mean.delta[:trained]), {"momentum": momentum}

        return Algorithm(step, slots, broadcast_state=("momentum",), passes=passes, report=report, vectors_per_update=2)
