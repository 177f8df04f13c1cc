"""AdaBest: adaptive bias estimation against client drift.

Each client's drift estimate decays with the time since its last round, so a stale estimate does not destabilize
training under partial participation.

Source: Varno, Saghayi, Rafiee Sevyeri, Gupta, Matwin and Havaei, "AdaBest: Minimizing Client Drift in Federated
Learning via Adaptive Bias Estimation", ECCV 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, final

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

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class AdaBest(Synchronous):
    """AdaBest: local SGD with a decaying estimate of client drift, and extrapolation at the server.

    In round ``t``, for a client whose update was last aggregated in round ``s``:

        local step   y   <- y - lr * (g(y) - h_i)
        client       h_i <- h_i / (t - s) + mu * (w - w_i)
        server       w   <- m_t + beta * (m_t - m_(t - 1)),  where m_t = mean(w_i)

    *Differences from the paper*: clients have equal weights by default, as in the paper. The paper has no clipping or
    compression. Here ``w - w_i`` in the drift estimate is the update as it was sent.

    >>> AdaBest(rounds=50, cohort=10).beta
    0.96

    Args:
        beta: the server's extrapolation factor, in [0, 1).
        mu: the weight of the latest update in the drift estimate ``h_i``, at least 0. ``beta = mu = 0`` is FedAvg with
            the same weights.
        weights: ``"uniform"`` as in the paper, or ``"examples"``, which ``mean()`` and ``secure_sum()`` honour.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    beta: float = 0.96
    mu: float = 0.02
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.in_unit("AdaBest.beta", self.beta, one=False)
        validation.not_negative("AdaBest.mu", self.mu)
        validation.choice("AdaBest.weights", self.weights, ("uniform", "examples"))

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.GRADIENT_CORRECTION} if self.mu else (),
            weights=ClientWeights(self.weights, "chosen" if self.weights == "examples" else "default"),
            update_tracking=UpdateTracking() if self.mu else None,
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        def slots(params: Params) -> Slots:
            return {"average": params.flat}

        def work(local: ClientRound) -> LocalWork:
            h_i = local.client_state.get("h")
            correction = None if h_i is None else -h_i
            return LocalWork(local.round, gradient_correction=correction)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            weight = update.weight if self.weights == "examples" else 1.0
            return Update(update.delta, weight, update.scalars), commit(local, update.delta.array)

        def commit(local: ClientRound, sent: Array) -> Slots:
            h_i = sent * sent.dtype.type(-self.mu)
            if "h" in local.client_state:
                # State restored from an earlier run may carry a later round number.
                staleness = max(1, local.round - int(local.client_state["round"][0]))
                h_i += local.client_state["h"] / sent.dtype.type(staleness)

            return {"h": h_i, "round": np.array([local.round])}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            average = params.flat + mean.delta
            extrapolation = params.flat.dtype.type(self.beta) * (average - slots["average"])
            return average + extrapolation, {"average": average}

        return Algorithm(step, slots, work=work, report=report, commit=commit if self.mu else None, commit_on_ack=True)
