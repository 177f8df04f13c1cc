"""FedDyn: dynamic regularization that aligns the clients' local optima with the global optimum.

Source: Acar, Zhao, Matas Navarro, Mattina, Whatmough and Saligrama, "Federated Learning Based on Dynamic
Regularization", ICLR 2021.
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
    Params,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
)
from hansa.config import validation
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class FedDyn(Synchronous):
    """FedDyn: each client minimizes its loss plus a linear and a proximal term, which are updated every round.

    With the global model ``w_t``, ``N`` clients in total, and sums and means over the cohort:

        client   w_i <- argmin F_i(w) - <h_i, w> + alpha / 2 * ||w - w_t||^2
                 h_i <- h_i - alpha * (w_i - w_t)
        server   h   <- h - alpha / N * sum(w_i - w_t)
                 w   <- mean(w_i) - h / alpha

    *Guarantees*: with the plain mean, ``h`` equals the mean of all clients' ``h_i`` after every round, even if updates
    are lost or late. If the run converges and the local problems are solved exactly, it reaches the minimum of
    ``mean(F_i)``, however heterogeneous the data. Clients are weighted uniformly, as in the paper. A small ``alpha``
    does not reduce to FedAvg: the first step is twice as large.

    >>> FedDyn(rounds=50, cohort=10).alpha
    0.01

    Args:
        alpha: the regularization strength, positive.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    alpha: float = 0.01

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.positive("FedDyn.alpha", self.alpha)

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.PROXIMAL_TERM, Feature.GRADIENT_CORRECTION})

    def algorithm(self, learner: Learner) -> Algorithm:
        alpha = self.alpha

        def slots(params: Params) -> Slots:
            return {"h": np.zeros_like(params.flat)}

        def work(local: ClientRound) -> LocalWork:
            return objectives.dynamic_regularizer(alpha, _get_h_i(local)).work(round=local.round)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            delta = update.delta.array
            h_i = _get_h_i(local) - delta.dtype.type(alpha) * delta
            return Update(update.delta, 1.0, update.scalars), {"h": h_i}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            h = slots["h"] - dtype(alpha * participation_fraction) * mean.delta
            return params.flat + mean.delta - h / dtype(alpha), {"h": h}

        return Algorithm(step, slots, work=work, report=report, commit_on_ack=True)


def _get_h_i(local: ClientRound) -> Array:
    h_i = local.client_state.get("h")
    return np.zeros_like(local.params.flat) if h_i is None else h_i
