"""FedRep: a shared representation with personalized heads, trained by alternating minimization.

Source: Collins, Hassani, Mokhtari and Shakkottai, "Exploiting Shared Representations for Personalized Federated
Learning", ICML 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, final

from hansa.algorithms import (
    PARTIAL_TRAINING,
    Algorithm,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Pass,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    Update,
    fedavg_step,
    select_head,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(ThreatStatement("A head never leaves its client.", when=lambda run: not run.runs_submitted_code),),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedRep(Synchronous):
    """FedRep: each client trains its head on the frozen global body, then the body, and sends only the body's update.

    The learner's ``epochs`` apply to the body. ``Run.personal`` returns a client's full model. The global model's head
    is untrained, so the central test set is not evaluated.

    *Differences from the paper*: clients have equal weights by default, as in the paper. The body trains for the learner's
    epochs, as in the paper's experiments; its Algorithm 1 takes a single gradient step.

    >>> FedRep(rounds=100, cohort=10, head_epochs=10).head_epochs
    10

    Args:
        head: names or glob patterns (``"classifier.*"``) of the local tensors; empty selects the output layer.
        head_epochs: epochs of head training per round.
        weights: ``"uniform"`` as in the paper, or ``"examples"``, which ``mean()`` and ``secure_sum()`` honour.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization.
    """

    head: tuple[str, ...] = ()
    head_epochs: int = 4
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.count("FedRep.head_epochs", self.head_epochs)

    def requirements(self) -> Requirements:
        weights = ClientWeights(self.weights, "chosen" if self.weights == "examples" else "default")
        return Requirements(features=PARTIAL_TRAINING | {Feature.EPOCHS}, weights=weights)

    def algorithm(self, learner: Learner) -> Algorithm:
        def passes(local: ClientRound) -> Sequence[Pass]:
            head_names = select_head(local.params.layout, self.head)
            body = frozenset(local.params.layout.names) - head_names
            head_work = LocalWork(local.round, epochs=self.head_epochs, trainable=head_names)
            return Pass(head_work, sends=False), Pass(LocalWork(local.round, trainable=body), follows=True)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            weight = update.weight if self.weights == "examples" else 1.0
            return Update(update.delta, weight, update.scalars), local.client_state

        return Algorithm(
            fedavg_step,
            report=report,
            passes=passes,
            personal_layers=lambda layout: select_head(layout, self.head),
            groups=() if self.head else ("head",),
        )
