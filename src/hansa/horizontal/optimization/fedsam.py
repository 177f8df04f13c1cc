"""FedSAM: sharpness-aware minimization as the local optimizer, since flat minima generalize better across clients.

Source: Qu, Li, Duan, Liu, Tang and Lu, "Generalized Federated Learning via Sharpness Aware Minimization", ICML 2022.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    BatchFacts,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    ProtocolFacts,
    Requirements,
    StepContext,
    Synchronous,
    ThreatModel,
    defers_to_learner,
    fedavg_step,
    get_overrides,
    select_changed,
    validation,
)

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@defers_to_learner(epochs="epochs", batch_size="batch_size")
@dataclass(frozen=True, kw_only=True)
class FedSAM(Synchronous):
    """FedSAM: each local step follows ``g(w + rho * g(w) / ||g(w)||)``, with both gradients ``g`` on one minibatch.

    The learner applies that gradient with its own optimizer, clipping and schedule. A step costs two gradients.

    *Differences from the paper*: clients are weighted by their numbers of examples, so that ``rho=0`` is FedAvg; the paper
    weights them uniformly. The paper's optimizer is plain SGD, and its variant with server momentum, MoFedSAM, is not included.

    >>> FedSAM(rounds=50, cohort=10).rho
    0.05

    Args:
        rho: the perturbation radius, at least 0; 0 is FedAvg.
        epochs: local epochs per round, in place of the learner's; at this default, the learner's apply.
        batch_size: the minibatch size, in place of the learner's; at this default, the learner's applies.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not run step rules, for example because it uses DP-SGD.
    """

    rho: float = 0.05
    epochs: int = 1
    batch_size: int = 32

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("FedSAM.rho", self.rho)
        validation.count("FedSAM.epochs", self.epochs)
        validation.count("FedSAM.batch_size", self.batch_size)

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.STEP_RULE, Feature.EPOCHS, Feature.BATCH_SIZE},
            overrides=select_changed(self),
        )

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), batches=BatchFacts(size=self.batch_size, yields_to_learner=True))

    def algorithm(self, learner: Learner) -> Algorithm:
        rule = partial(compute_sam_gradient, rho=self.rho)
        overrides = get_overrides(self.requirements(), learner)

        def work(local: ClientRound) -> LocalWork:
            return LocalWork(round=local.round, step_rule=rule, **overrides)

        return Algorithm(fedavg_step, work=work)


def compute_sam_gradient(step: StepContext, rho: float) -> Array:
    """Return the gradient at the point within the radius ``rho`` where the loss is highest, to first order."""
    gradient = step.gradient()
    norm = float(np.linalg.norm(gradient))
    if rho == 0 or norm == 0:
        return gradient

    return step.gradient(at=step.params + rho / norm * gradient)
