"""LG-FedAvg: local representations with a global head.

Source: Liang, Liu, Ziyin, Allen, Auerbach, Brent, Salakhutdinov and Morency, "Think Locally, Act Globally: Federated
Learning with Local and Global Representations", 2020.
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
    statements=(ThreatStatement("A body never leaves its client.", when=lambda run: not run.runs_submitted_code),),
)


@final
@dataclass(frozen=True, kw_only=True)
class LGFedAvg(Synchronous):
    """LG-FedAvg: each client trains its local body jointly with the global head, and sends only the head's update.

    This is the reverse of FedPer. Bodies start from the initial model. ``Run.personal`` returns a client's full model.
    The global model's body is untrained, so the central test set is not evaluated.

    *Differences from the paper*: the paper's experiments first train the whole model with FedAvg; to do so, pass such a run
    as the input ``model``. Its ensemble of all bodies for new clients is not built, because no body leaves its client. As
    in the paper, clients are weighted by their numbers of examples.

    >>> LGFedAvg(rounds=50, cohort=10, head=("classifier.*",)).head
    ('classifier.*',)

    Args:
        head: names or glob patterns (``"classifier.*"``) of the shared tensors; empty selects the output layer.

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
            personal_layers=lambda layout: frozenset(layout.names) - select_head(layout, self.head),
            groups=() if self.head else ("head",),
        )
