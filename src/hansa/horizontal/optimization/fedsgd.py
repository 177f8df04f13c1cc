"""Federated SGD (FedSGD): one full-batch gradient step per round.

Source: McMahan, Moore, Ramage, Hampson and Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
Decentralized Data", AISTATS 2017 (FederatedSGD, the baseline).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Final, final

from hansa.algorithms import (
    FULL_BATCH,
    Algorithm,
    Array,
    BatchFacts,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Mean,
    OptimizerConstraint,
    Params,
    ProtocolFacts,
    Quorum,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    apply_mean_update,
)

THREAT_MODEL: Final = ThreatModel(
    "A single full-batch step reveals a client's exact gradient, from which examples are easier to reconstruct than"
    " from a multi-step update.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedSGD(Synchronous):
    """FedSGD: each sampled client takes one full-batch gradient step, and the server averages the results.

    With the aggregation ``mean()``, the step is ``w <- w - lr * sum(n_k / n * grad F_k(w))``, using the learner's
    learning rate and its per-round schedule. The learner's batch size and epochs are overridden. Its momentum
    acts only with ``keep_optimizer``; with full participation, the run then equals centralized gradient descent with momentum.

    *Differences from the paper*: none with plain SGD. As in the paper, clients are weighted by their numbers of examples.

    >>> FedSGD(rounds=100, cohort=10).rounds
    100

    Args:
        rounds: the maximum number of rounds. Each is a single step, so the default is ten times FedAvg's.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD, so its step is not proportional to the gradient.
    """

    quorum: Quorum = 0.66
    rounds: int = field(default=300, metadata={"once required": True})

    def requirements(self) -> Requirements:
        reason = "its one local step must be the gradient times the learning rate"
        return Requirements(
            features={Feature.STEPS, Feature.FULL_BATCH},
            optimizer=OptimizerConstraint(reason=reason, allows_momentum=True, allows_kept_momentum=True),
            overrides={"steps": 1, "batch_size": FULL_BATCH},
        )

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), batches=BatchFacts(sampling="full"))

    def algorithm(self, learner: Learner) -> Algorithm:
        return Algorithm(_step, work=_work)


def _work(local: ClientRound) -> LocalWork:
    return LocalWork(round=local.round, steps=1, full_batch=True)


def _step(
    params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
) -> tuple[Array, Slots]:
    return apply_mean_update(params, mean), slots
