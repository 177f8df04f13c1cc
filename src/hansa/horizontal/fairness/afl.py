"""AFL: agnostic federated learning, which minimizes the loss of the worst mixture of clients.

Source: Mohri, Sivek and Suresh, "Agnostic Federated Learning", ICML 2019.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    Requirements,
    Synchronous,
    ThreatModel,
    validation,
)
from hansa.horizontal.fairness.tilted_average import make_tilted_average

THREAT_MODEL: Final = ThreatModel(
    "In addition, a client's ``tilt`` reveals its cumulative loss. Clipping does not bound one client's influence on"
    " the model, because the step is divided by the clients' mean ``tilt``. With a large weight rate the worst client's"
    " update dominates the sum, so secure aggregation no longer hides it.",
    extends="hansa.horizontal.engine.server",
)

_CUMULATIVE_LOSS: Final = "losses"


@final
@dataclass(frozen=True, kw_only=True)
class AFL(Synchronous):
    """AFL: minimize ``sum(lambda_i * F_i)`` over the model while maximizing it over the mixture weights ``lambda``.

    ``F_i`` is the global model's loss on client ``i``'s training data. The weights start as the aggregation weights,
    follow ``lambda_i <- lambda_i * exp(lambda_learning_rate * F_i)`` and are normalized every round. A client's weight is
    unchanged in a round in which its update is not aggregated. AFL is meant for a few clients that take part in every round.

    *Differences from the paper*: the paper updates the weights by projected gradient ascent. With the multiplicative update
    each client computes its own weight, which is compatible with secure aggregation. The weights start in proportion to the
    numbers of examples, or equal with ``mean("uniform")``. A round is a whole local training instead of one gradient step,
    and the result is the last model instead of the mean of all.

    >>> AFL(rounds=50, cohort=4).lambda_learning_rate
    0.1

    Args:
        lambda_learning_rate: the step size for ``lambda``, at least 0; 0 is FedAvg.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner uses DP-SGD, which would not cover the reported losses.
    """

    lambda_learning_rate: float = 0.1

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("AFL.lambda_learning_rate", self.lambda_learning_rate)

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.TRAINING_LOSS},
            rejects_dp_sgd="uses each client's loss without noise",
            weights=ClientWeights("examples", scaled_by="the mixture weights lambda"),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        tilted_average = make_tilted_average(
            exponent=lambda local: self.lambda_learning_rate * _sum_losses(local),
            keep=lambda local: {_CUMULATIVE_LOSS: np.array([_sum_losses(local)])},
        )
        return replace(tilted_average, commit_on_ack=True)


def _sum_losses(local: ClientRound) -> float:
    """Return the client's cumulative loss, including this round's."""
    earlier_losses = 0.0
    if _CUMULATIVE_LOSS in local.client_state:
        earlier_losses = float(local.client_state[_CUMULATIVE_LOSS][0])
    return local.losses[0] + earlier_losses
