"""Per-FedAvg: federated MAML, which learns an initialization that each client adapts in one gradient step.

Both of the paper's approximations are available: first-order (FO) and Hessian-free (HF).

Source: Fallah, Mokhtari and Ozdaglar, "Personalized Federated Learning with Theoretical Guarantees: A Model-Agnostic
Meta-Learning Approach", NeurIPS 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, final

import numpy as np

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.core.capabilities import OptimizerConstraint, OptimizerInfo, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.params import Params
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, fedavg_step, get_optimizer
from hansa.horizontal.engine.gradient_steps import forbid_running_statistics, require_gradients
from hansa.horizontal.engine.server import Synchronous

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")

_HVP_DELTA: Final = 1e-3
"""The step size of the central difference that approximates the Hessian-vector product."""


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class PerFedAvg(Synchronous):
    """Per-FedAvg: each local step is ``w <- w - lr * g(w - inner_learning_rate * g(w; D1); D2)``, on disjoint minibatches.

    ``lr`` comes from the learner's SGD; the learner's other training settings are ignored. Before evaluating, a client
    takes one full-batch step at ``inner_learning_rate``, so its metrics describe that personalized model.

    >>> PerFedAvg(rounds=50, cohort=10, inner_learning_rate=0.05).local_steps
    10

    Args:
        inner_learning_rate: the paper's alpha, at least 0; 0 is FedAvg without personalization.
        local_steps: local steps per round.
        batch_size: the size of each minibatch; reduced if a client has too few examples.
        approximation: ``"first_order"`` drops the Hessian term (FO); ``"hessian_free"`` estimates the Hessian-vector
            product from two more gradients on a third minibatch (HF).

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner exposes no gradients, uses DP-SGD, or its optimizer is not SGD without momentum and
            weight decay.
    """

    inner_learning_rate: float = 0.01
    local_steps: int = 10
    batch_size: int = 20
    approximation: Literal["first_order", "hessian_free"] = "first_order"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("PerFedAvg.inner_learning_rate", self.inner_learning_rate)
        validation.count("PerFedAvg.local_steps", self.local_steps)
        validation.count("PerFedAvg.batch_size", self.batch_size)
        validation.choice("PerFedAvg.approximation", self.approximation, ("first_order", "hessian_free"))

    def requirements(self) -> Requirements:
        reason = "it runs its own SGD steps at that learning rate"
        return Requirements(
            optimizer=OptimizerConstraint(reason=reason, allows_weight_decay=False),
            overrides={"steps": self.local_steps, "batch_size": self.batch_size},
            needs_arrays="draws its own minibatches",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_optimizer(learner)
        require_gradients(learner, "Per-FedAvg")

        def tune(local: ClientRound) -> LocalWork:
            return LocalWork(steps=1, full_batch=True, lr_scale=self.inner_learning_rate / optimizer.learning_rate)

        return Algorithm(
            fedavg_step,
            forbid_running_statistics("Per-FedAvg"),
            fit=partial(_fit, self, learner, optimizer),
            tune=tune if self.inner_learning_rate else None,
        )


def _fit(
    settings: PerFedAvg,
    learner: Any,
    optimizer: OptimizerInfo,
    params: Params,
    data: Examples,
    work: LocalWork,
    rng: Key,
) -> Update:
    """Run the local meta-gradient steps; return the update, with the loss of the received model.

    Raises:
        ConfigError: the client has too few examples for disjoint minibatches.
    """
    alpha = settings.inner_learning_rate
    lr = optimizer.get_learning_rate(work.round)
    start = params
    data = data.drop_zero_weights()
    is_hessian_free = settings.approximation == "hessian_free"
    n_batches = 3 if is_hessian_free else 2
    size = min(settings.batch_size, len(data) // n_batches)
    if not size:
        raise ConfigError(f"Per-FedAvg needs {n_batches} training examples at each party, and one has {len(data)}")

    for step in range(settings.local_steps):
        order = rng.permutation(len(data), step)
        batches = [data.subset(order[size * i : size * (i + 1)]) for i in range(n_batches)]

        adapted = params + -alpha * learner.gradient(params, batches[0])
        gradient = learner.gradient(adapted, batches[1])
        if is_hessian_free:
            gradient = _apply_hessian_term(learner, params, gradient, alpha, batches[2])

        params = params + -lr * gradient

    loss = float(learner.evaluate(start, data)["loss"])
    return Update(Tensor(params.flat - start.flat), data.total, {"loss": loss, "steps": float(settings.local_steps)})


def _apply_hessian_term(learner: Any, params: Params, gradient: Array, alpha: float, batch: Examples) -> Array:
    """Return ``(I - alpha H) gradient``, with the Hessian-vector product estimated by a central difference."""
    norm = float(np.linalg.norm(gradient))
    if not norm:
        return gradient

    perturbation = _HVP_DELTA / norm * gradient
    ahead = learner.gradient(params + perturbation, batch)
    behind = learner.gradient(params + -perturbation, batch)
    corrected: Array = gradient - alpha * norm / (2 * _HVP_DELTA) * (ahead - behind)
    return corrected
