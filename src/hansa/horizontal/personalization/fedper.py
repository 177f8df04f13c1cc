"""FedPer: shared base layers with a personalized head.

Source: Arivazhagan, Aggarwal, Singh and Choudhary, "Federated Learning with Personalization Layers", 2019.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from hansa.algorithms import (
    Algorithm,
    Feature,
    Learner,
    Requirements,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    fedavg_step,
    select_head,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(ThreatStatement("A head never leaves its client.", when=lambda run: not run.runs_submitted_code),),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedPer(Synchronous):
    """FedPer: each client trains the global body jointly with its local head, and sends only the body's update.

    Heads start from the initial model. ``Run.personal`` returns a client's full model. The global model's head is
    untrained, so the central test set is not evaluated.

    *Differences from the paper*: all heads start from the same values, whereas each of the paper's clients draws its own.
    As in the paper, clients are weighted by their numbers of examples.

    >>> FedPer(rounds=50, cohort=10, head=("classifier.*",)).head
    ('classifier.*',)

    Args:
        head: names or glob patterns (``"classifier.*"``) of the local tensors; empty selects the output layer.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization.
    """

    head: tuple[str, ...] = ()

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.INITIAL_PARAMS})

    def algorithm(self, learner: Learner) -> Algorithm:
        return Algorithm(
            fedavg_step,
            personal_layers=lambda layout: select_head(layout, self.head),
            groups=() if self.head else ("head",),
        )
