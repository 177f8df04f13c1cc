"""FedBN: local batch normalization against feature shift.

Source: Li, Jiang, Zhang, Kamp and Dou, "FedBN: Federated Learning on Non-IID Features via Local Batch Normalization",
ICLR 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, final

from hansa.algorithms import (
    Algorithm,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    Update,
    fedavg_step,
    select_batch_norm,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(
        ThreatStatement("Normalization layers never leave their client.", when=lambda run: not run.runs_submitted_code),
    ),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedBN(Synchronous):
    """FedBN: each client keeps its batch normalization layers (scales, biases and running statistics) local.

    It suits feature shift, such as images from different devices. These layers are never sent, so secure aggregation
    and DP noise work without replacing them. ``Run.personal`` returns a client's full model. The central test set is
    not evaluated, because no client's normalization layers match it.

    *Differences from the paper*: none by default. As in the paper, clients have equal weights.

    >>> FedBN(rounds=50, cohort=10).rounds
    50

    Args:
        weights: ``"uniform"`` as in the paper, or ``"examples"``, which ``mean()`` and ``secure_sum()`` honour.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization.
    """

    weights: Literal["uniform", "examples"] = "uniform"

    def requirements(self) -> Requirements:
        weights = ClientWeights(self.weights, "chosen" if self.weights == "examples" else "default")
        return Requirements(features={Feature.INITIAL_PARAMS}, weights=weights)

    def algorithm(self, learner: Learner) -> Algorithm:
        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            weight = update.weight if self.weights == "examples" else 1.0
            return Update(update.delta, weight, update.scalars), local.client_state

        return Algorithm(fedavg_step, report=report, personal_layers=select_batch_norm, groups=("batch_norm",))
