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
    ClientWeights,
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
    UpdateTracking,
    validation,
)
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")

_TRACKING: Final = UpdateTracking(replaces_error_feedback=True)


@final
@dataclass(frozen=True, kw_only=True)
class FedDyn(Synchronous):
    """FedDyn: each client minimizes its loss plus a linear and a proximal term, which are updated every round.

    With the global model ``w_t``, ``N`` clients in total, and sums and means over the cohort:

        client   w_i <- argmin F_i(w) - <h_i, w> + alpha / 2 * ||w - w_t||^2
                 h_i <- h_i - alpha * (w_i - w_t)
        server   h   <- h - alpha / N * sum(w_i - w_t)
                 w   <- mean(w_i) - h / alpha

    *Guarantees*: ``h`` equals the mean of all clients' ``h_i`` after every round, even if updates are lost or late. That holds
    under clipping, compression and secure sums too, because a client changes ``h_i`` only by what it sent. Noise, robust rules and
    sketches make ``h`` drift, and get a warning. If the run converges and the local problems are solved exactly, it reaches the
    minimum of ``mean(F_i)``, however heterogeneous the data. A small ``alpha`` does not reduce to FedAvg: the first step is twice
    as large.

    *Differences from the paper*: clients have equal weights, as in the paper, and the learner's local training stands in for the
    ``argmin``. The paper has no clipping or compression. Here ``h_i`` takes the place of error feedback, whose delay would make
    the server's step unstable. A client also shrinks its update if the compressor would overshoot it, as ``random_k`` and
    quantization to few bits do, and the server moves only the coordinates that ``random_k`` selected.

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
        return Requirements(
            features={Feature.PROXIMAL_TERM, Feature.GRADIENT_CORRECTION},
            weights=ClientWeights("uniform", "required"),
            update_tracking=_TRACKING,
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        alpha = self.alpha

        def slots(params: Params) -> Slots:
            return {"h": np.zeros_like(params.flat)}

        def work(local: ClientRound) -> LocalWork:
            return objectives.dynamic_regularizer(alpha, _get_h_i(local)).work(round=local.round)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            return Update(update.delta, 1.0, update.scalars), commit(local, update.delta.array)

        def commit(local: ClientRound, sent: Array) -> Slots:
            return {"h": _get_h_i(local) - sent.dtype.type(alpha) * sent}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            h = slots["h"] - dtype(alpha * participation_fraction) * mean.delta

            # h acts as a momentum that only the clients' updates damp, so it must not move a coordinate that they left out.
            correction = h / dtype(alpha)
            if mean.is_partial:
                correction[mean.delta == 0] = 0

            return params.flat + mean.delta - correction, {"h": h}

        return Algorithm(
            step, slots, work=work, report=report, commit=commit, update_tracking=_TRACKING, commit_on_ack=True
        )


def _get_h_i(local: ClientRound) -> Array:
    h_i = local.client_state.get("h")
    return np.zeros_like(local.params.flat) if h_i is None else h_i
