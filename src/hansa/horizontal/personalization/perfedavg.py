"""Per-FedAvg: federated MAML, which learns an initialization that each client adapts in one gradient step.

Both of the paper's approximations are available: first-order (FO) and Hessian-free (HF).

Source: Fallah, Mokhtari and Ozdaglar, "Personalized Federated Learning with Theoretical Guarantees: A Model-Agnostic
Meta-Learning Approach", NeurIPS 2020.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    BatchFacts,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    ProtocolFacts,
    Requirements,
    Slots,
    StepContext,
    Synchronous,
    ThreatModel,
    Update,
    defers_to_learner,
    fedavg_step,
    get_optimizer,
    get_overrides,
    select_changed,
    validation,
)

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")

_HVP_DELTA: Final = 1e-3
"""The step size of the central difference that approximates the Hessian-vector product."""


@final
@defers_to_learner(local_steps="steps", batch_size="batch_size")
@dataclass(frozen=True, kw_only=True)
class PerFedAvg(Synchronous):
    """Per-FedAvg: each local step follows ``g(w - inner_learning_rate * g(w; D1); D2)``, on two disjoint minibatches.

    The inner step is a plain gradient step, and the learner applies the outer gradient with its own optimizer, clipping and
    schedule. Before evaluating, a client takes one full-batch gradient step at ``inner_learning_rate``, so its metrics describe
    that personalized model.

    *Differences from the paper*: a step's minibatches are disjoint, not independent; lazy data keeps its loader's batches. The
    paper's outer optimizer is plain SGD. Clients are weighted uniformly, as in the paper, unless ``weights`` says otherwise.

    >>> PerFedAvg(rounds=50, cohort=10, inner_learning_rate=0.05).local_steps
    10

    Args:
        inner_learning_rate: the paper's alpha, at least 0; 0 is local training on plain gradients, without personalization.
        local_steps: local steps per round; this default yields to ``epochs`` or ``steps`` that you set on the learner.
        batch_size: the size of each minibatch, reduced if a client has too few examples; this default yields to a
            ``batch_size`` that you set on the learner.
        approximation: ``"first_order"`` drops the Hessian term (FO); ``"hessian_free"`` estimates the Hessian-vector
            product from two more gradients on a third minibatch (HF).
        weights: the clients' weights in the mean: ``"uniform"`` as in the paper, or ``"examples"``.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not run step rules, for example because it uses DP-SGD.
    """

    inner_learning_rate: float = 0.01
    local_steps: int = 10
    batch_size: int = 20
    approximation: Literal["first_order", "hessian_free"] = "first_order"
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("PerFedAvg.inner_learning_rate", self.inner_learning_rate)
        validation.count("PerFedAvg.local_steps", self.local_steps)
        validation.count("PerFedAvg.batch_size", self.batch_size)
        validation.choice("PerFedAvg.approximation", self.approximation, ("first_order", "hessian_free"))
        validation.choice("PerFedAvg.weights", self.weights, ("uniform", "examples"))

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.STEP_RULE, Feature.STEPS, Feature.BATCH_SIZE, Feature.FULL_BATCH, Feature.LR_SCALE},
            overrides=select_changed(self),
            defaults={"steps": self.local_steps, "batch_size": self.batch_size},
            weights=ClientWeights(self.weights, "default" if self.weights == "uniform" else "chosen"),
            prefers_arrays=True,
        )

    def facts(self) -> ProtocolFacts:
        # A step takes one batch for each of its two gradients, and a third for the Hessian-vector product.
        per_step = 3 if self.approximation == "hessian_free" else 2
        batches = BatchFacts(size=self.batch_size, sampling="fresh", disjoint_batches=per_step, yields_to_learner=True)
        return replace(super().facts(), batches=batches)

    def algorithm(self, learner: Learner) -> Algorithm:
        alpha = self.inner_learning_rate
        is_hessian_free = self.approximation == "hessian_free"
        rule = partial(compute_meta_gradient, alpha=alpha, is_hessian_free=is_hessian_free)
        batches_per_step = 3 if is_hessian_free else 2
        overrides = get_overrides(self.requirements(), learner)

        def work(local: ClientRound) -> LocalWork:
            return LocalWork(round=local.round, step_rule=rule, batches_per_step=batches_per_step, **overrides)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            weight = 1.0 if self.weights == "uniform" else update.weight
            return Update(update.delta, weight, update.scalars), local.client_state

        def tune(local: ClientRound) -> LocalWork:
            return LocalWork(steps=1, full_batch=True, lr_scale=alpha / get_optimizer(learner).learning_rate)

        return Algorithm(
            fedavg_step, work=work, report=report, tune=tune if alpha else None, tunes_with_plain_step=True
        )


def compute_meta_gradient(step: StepContext, alpha: float, is_hessian_free: bool) -> Array:
    """Return the gradient of the loss after one inner step: ``(I - alpha H) g(w - alpha g(w))``, or without ``H``."""
    adapted = step.params - alpha * step.gradient()
    gradient = step.gradient(at=adapted, new_batch=True)

    norm = float(np.linalg.norm(gradient))
    if not is_hessian_free or norm == 0:
        return gradient

    # A central difference along the gradient estimates its product with the Hessian.
    perturbation = _HVP_DELTA / norm * gradient
    ahead = step.gradient(at=step.params + perturbation, new_batch=True)
    behind = step.gradient(at=step.params - perturbation)
    hessian_product = norm / (2 * _HVP_DELTA) * (ahead - behind)
    return gradient - alpha * hessian_product
