"""FedSAM: sharpness-aware minimization as the local optimizer, since flat minima generalize better across clients.

Source: Qu, Li, Duan, Liu, Tang and Lu, "Generalized Federated Learning via Sharpness Aware Minimization", ICML 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

import numpy as np

from hansa.config import validation
from hansa.core.capabilities import OptimizerConstraint, OptimizerInfo, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.params import Params
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.horizontal.engine.algorithm import Algorithm, fedavg_step, get_optimizer
from hansa.horizontal.engine.gradient_steps import forbid_running_statistics, iter_minibatches, require_gradients
from hansa.horizontal.engine.server import Synchronous

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class FedSAM(Synchronous):
    """FedSAM: each local step is ``w <- w - lr * g(w + rho * g(w) / ||g(w)||)``, with both gradients on one minibatch.

    ``lr`` comes from the learner's SGD; the learner's other training settings are ignored. A step costs two gradients.

    >>> FedSAM(rounds=50, cohort=10).rho
    0.05

    Args:
        rho: the perturbation radius, at least 0; 0 is FedAvg.
        epochs: local epochs per round.
        batch_size: the minibatch size.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner exposes no gradients, uses DP-SGD, or its optimizer is not SGD without momentum and
            weight decay.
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
        reason = "it runs its own SGD steps at that learning rate"
        return Requirements(
            optimizer=OptimizerConstraint(reason=reason, allows_weight_decay=False),
            overrides={"epochs": self.epochs, "batch_size": self.batch_size},
            needs_arrays="draws its own minibatches",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_optimizer(learner)
        require_gradients(learner, "FedSAM")
        return Algorithm(fedavg_step, forbid_running_statistics("FedSAM"), fit=partial(_fit, self, learner, optimizer))


def _fit(
    settings: FedSAM, learner: Any, optimizer: OptimizerInfo, params: Params, data: Examples, work: LocalWork, rng: Key
) -> Update:
    """Run the local SAM steps; return the update, with the loss of the received model."""
    lr = optimizer.get_learning_rate(work.round)
    model = params
    steps = 0
    for batch in iter_minibatches(data, settings.epochs, settings.batch_size, rng):
        gradient = learner.gradient(model, batch)
        norm = float(np.linalg.norm(gradient))
        if norm:
            perturbed = model + settings.rho / norm * gradient
            gradient = learner.gradient(perturbed, batch)

        model = model + -lr * gradient
        steps += 1

    loss = float(learner.evaluate(params, data)["loss"])
    return Update(Tensor(model.flat - params.flat), data.total, {"loss": loss, "steps": float(steps)})
