"""SCAFFOLD: stochastic controlled averaging, which corrects client drift with control variates.

The client's control variate is the mean gradient of its local steps, which costs no extra gradient (the paper's option II).

Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, "SCAFFOLD: Stochastic Controlled Averaging for Federated
Learning", ICML 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, final

import numpy as np
from msgspec.structs import replace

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
    Update,
    add_to_trainable,
    find_optimizer,
    pack_vectors,
)
from hansa.config import validation
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(
    "A client's contribution holds two vectors: its model update and the change in its control variate, which is its"
    " mean gradient over the round. The server's control variate, an average of all clients' past gradients, is sent to"
    " every sampled client. Clipping bounds the two vectors' joint norm.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class Scaffold(Synchronous):
    """SCAFFOLD: clients correct their local SGD steps for client drift with control variates.

    Each client stores ``c_i`` and the server stores ``c``. With ``K`` local steps at rate ``eta``, and a cohort ``S``
    out of ``N`` clients:

        local step   y    <- y - eta * (g(y) - c_i + c)
        client       c_i+ =  c_i - c + (x - y) / (K * eta)
        server       x    <- x + server_learning_rate * mean(y - x)
                     c    <- c + |S| / N * mean(c_i+ - c_i)

    *Guarantees*: with the plain mean, ``c`` equals the mean of all clients' ``c_i`` after every round, even if messages
    are lost, late or duplicated: a client whose contribution was not aggregated rolls ``c_i`` back. Clients are
    weighted uniformly, as in the paper, because only then does this hold for any cohort. With ``weights="examples"``
    both means are weighted by example counts, which gives FedAvg's objective; ``c`` is then the weighted mean of the
    ``c_i`` as long as every client contributes to every round. Active clipping or noise makes ``c`` drift from that
    mean.

    With the user's own loop or trainer, ``c_i+`` is the mean of the ``K`` gradients ``g(y)`` themselves. That is the same
    for vanilla SGD, and valid for any optimizer and schedule, though the paper analyses only SGD.

    >>> Scaffold(rounds=50, cohort=10).server_learning_rate
    1.0

    Args:
        server_learning_rate: the paper's eta_g, positive.
        weights: ``"uniform"`` as in the paper, or ``"examples"``; the plan's mean must weight by examples, its default.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: a managed learner's optimizer is not SGD without momentum, or its learning rate varies within a round.
    """

    server_learning_rate: float = 1.0
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.positive("Scaffold.server_learning_rate", self.server_learning_rate)
        validation.choice("Scaffold.weights", self.weights, ("uniform", "examples"))

    def requirements(self) -> Requirements:
        reason = "its control variates are derived from a sum of vanilla SGD steps"
        return Requirements(
            features={Feature.GRADIENT_CORRECTION},
            optimizer=OptimizerConstraint(reason=reason, waived_by=Feature.MEAN_GRADIENT),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        # A learner that reports its mean gradient needs no known optimizer.
        optimizer = find_optimizer(learner, unless=Feature.MEAN_GRADIENT)
        server_rate = self.server_learning_rate
        weighted = self.weights == "examples"

        def slots(params: Params) -> Slots:
            return {"c": np.zeros_like(params.flat)}

        def work(local: ClientRound) -> LocalWork:
            term = objectives.control_variate(local.server_state["c"], _get_c_i(local))
            return replace(term.work(round=local.round), reports_gradient=optimizer is None)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            trained = local.params.layout.trained
            delta = update.delta.array
            if optimizer is None:
                assert local.gradient is not None
                delta_c = local.gradient[:trained] - _get_c_i(local)[:trained]
            else:
                k_eta = update.scalars["steps"] * optimizer.get_learning_rate(local.round)
                delta_c = -local.server_state["c"][:trained] - delta[:trained] * delta.dtype.type(1.0 / k_eta)

            weight = update.weight if weighted else 1.0
            contribution = Update(pack_vectors(delta, delta_c), weight, update.scalars)
            c_i = add_to_trainable(_get_c_i(local), delta_c)
            return contribution, {"c": c_i}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            trained = params.layout.trained
            delta_c = mean.delta[trained : 2 * trained]
            flat = add_to_trainable(params.flat, dtype(server_rate) * mean.delta[:trained])
            return flat, {"c": add_to_trainable(slots["c"], dtype(participation_fraction) * delta_c)}

        return Algorithm(
            step, slots, broadcast_state=("c",), work=work, report=report, vectors_per_update=2, commit_on_ack=True
        )


def _get_c_i(local: ClientRound) -> Array:
    c_i = local.client_state.get("c")
    return np.zeros_like(local.params.flat) if c_i is None else c_i
