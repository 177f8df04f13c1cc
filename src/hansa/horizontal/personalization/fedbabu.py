"""FedBABU: train the body under a frozen head, then fine-tune the head on each client.

Source: Oh, Kim and Yun, "FedBABU: Toward Enhanced Representation for Federated Image Classification", ICLR 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from hansa.algorithms import (
    Algorithm,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Requirements,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    fedavg_step,
    select_head,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(
        ThreatStatement("A fine-tuned head never leaves its client.", when=lambda run: not run.runs_submitted_code),
    ),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedBABU(Synchronous):
    """FedBABU: the head stays frozen at its initialization in every round; clients fine-tune it before they evaluate.

    The run's model still has the initial head, so fine-tune it on your data before use. ``Run.personal`` does so on a
    client's examples.

    *Differences from the paper*: clients fine-tune only the head, whereas the paper also evaluates fine-tuning of the whole
    model. As in the paper, clients are weighted by their numbers of examples.

    >>> FedBABU(rounds=50, cohort=10).finetune_epochs
    5

    Args:
        head: names or glob patterns (``"classifier.*"``) of the frozen tensors; empty selects the output layer.
        finetune_epochs: epochs of head fine-tuning before a client evaluates.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization.
    """

    head: tuple[str, ...] = ()
    finetune_epochs: int = 5

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.count("FedBABU.finetune_epochs", self.finetune_epochs)

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.FROZEN_TENSORS, Feature.EPOCHS})

    def algorithm(self, learner: Learner) -> Algorithm:
        def work(local: ClientRound) -> LocalWork:
            layout = local.params.layout
            return LocalWork(local.round, trainable=frozenset(layout.names) - select_head(layout, self.head))

        def tune(local: ClientRound) -> LocalWork:
            return LocalWork(epochs=self.finetune_epochs, trainable=select_head(local.params.layout, self.head))

        return Algorithm(
            fedavg_step,
            work=work,
            frozen_layers=lambda layout: select_head(layout, self.head),
            tune=tune,
            groups=() if self.head else ("head",),
        )
