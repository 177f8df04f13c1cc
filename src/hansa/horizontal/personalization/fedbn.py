"""FedBN: local batch normalization against feature shift.

Source: Li, Jiang, Zhang, Kamp and Dou, "FedBN: Federated Learning on Non-IID Features via Local Batch Normalization",
ICLR 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from hansa.algorithms import (
    PARTIAL_TRAINING,
    Algorithm,
    Learner,
    Requirements,
    Synchronous,
    ThreatModel,
    fedavg_step,
    select_batch_norm,
)

THREAT_MODEL: Final = ThreatModel(
    "Normalization layers never leave their client.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedBN(Synchronous):
    """FedBN: each client keeps its batch normalization layers (scales, biases and running statistics) local.

    It suits feature shift, such as images from different devices. These layers are never sent, so secure aggregation
    and DP noise work without replacing them. ``Run.personal`` returns a client's full model. The central test set is
    not evaluated, because no client's normalization layers match it.

    >>> FedBN(rounds=50, cohort=10).rounds
    50

    The arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization.
    """

    def requirements(self) -> Requirements:
        return Requirements(features=PARTIAL_TRAINING)

    def algorithm(self, learner: Learner) -> Algorithm:
        return Algorithm(fedavg_step, personal_layers=select_batch_norm, groups=("batch_norm",))
