"""MOON: model-contrastive federated learning.

A contrastive loss pulls a client's representations towards the global model's and away from those of its previous
local model.

Source: Li, He and Song, "Model-Contrastive Federated Learning", CVPR 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

import numpy as np

from hansa.config import validation
from hansa.core.capabilities import OptimizerConstraint, OptimizerInfo, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork, SupportsRepresentations
from hansa.core.params import Params
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import PlanError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass, Slots, fedavg_step, get_optimizer
from hansa.horizontal.engine.gradient_steps import forbid_running_statistics, iter_minibatches, require_gradients
from hansa.horizontal.engine.server import Synchronous

THREAT_MODEL: Final = ThreatModel(
    "The previous local model never leaves its client.",
    extends="hansa.horizontal.engine.server",
)

_PREVIOUS_MODEL: Final = "last model"


@final
@dataclass(frozen=True, kw_only=True)
class MOON(Synchronous):
    """MOON: each client minimizes its loss plus a model-contrastive loss, by vanilla SGD.

    With the temperature ``t``, the local objective is:

        F_i(w) + mu * mean(-log(exp(s_g / t) / (exp(s_g / t) + exp(s_p / t))))

    ``s_g`` and ``s_p`` are the cosine similarities of an example's representation to its representation under the
    global model and under the client's previous local model. The representation is the input to the last layer. In a
    client's first round ``s_g = s_p``, so that round is FedAvg. The learning rate comes from the learner's SGD; the
    learner's other training settings are ignored.

    >>> MOON(rounds=50, cohort=10).mu
    1.0

    Args:
        mu: the weight of the contrastive loss, at least 0; 0 is FedAvg.
        temperature: positive.
        epochs: local epochs per round.
        batch_size: the minibatch size.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner exposes no representations or gradients, uses DP-SGD, or its optimizer is not SGD without
            momentum and weight decay.
    """

    mu: float = 1.0
    temperature: float = 0.5
    epochs: int = 1
    batch_size: int = 32

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("MOON.mu", self.mu)
        validation.positive("MOON.temperature", self.temperature)
        validation.count("MOON.epochs", self.epochs)
        validation.count("MOON.batch_size", self.batch_size)

    def requirements(self) -> Requirements:
        reason = "it runs its own SGD steps at that learning rate"
        return Requirements(
            optimizer=OptimizerConstraint(reason=reason, allows_weight_decay=False),
            overrides={"epochs": self.epochs, "batch_size": self.batch_size},
            needs_arrays="draws its own minibatches",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_optimizer(learner)
        require_gradients(learner, "MOON")
        if not isinstance(learner, SupportsRepresentations):
            raise PlanError(
                [f"MOON needs a representation, which {type(learner).__name__} does not return; use MLP or Torch"]
            )

        def passes(local: ClientRound) -> Sequence[Pass]:
            previous = local.params.replaced(local.client_state.get(_PREVIOUS_MODEL, local.params.flat))
            return (Pass(LocalWork(local.round), fit=partial(_fit, self, learner, optimizer, previous)),)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            return update, {_PREVIOUS_MODEL: local.params.flat + update.delta.array}

        return Algorithm(fedavg_step, forbid_running_statistics("MOON"), passes=passes, report=report)


def _fit(
    settings: MOON,
    learner: Any,
    optimizer: OptimizerInfo,
    previous: Params,
    params: Params,
    data: Examples,
    work: LocalWork,
    rng: Key,
) -> Update:
    """Run the local steps; return the update, with the loss of the received model."""
    lr = optimizer.get_learning_rate(work.round)
    model = params
    steps = 0
    for batch in iter_minibatches(data, settings.epochs, settings.batch_size, rng):
        gradient = learner.gradient(model, batch)
        if settings.mu:
            z = learner.represent(model, batch.x)
            z_glob = learner.represent(params, batch.x)
            z_prev = learner.represent(previous, batch.x)
            grad_z = compute_contrastive_gradient(z, z_glob, z_prev, settings.temperature)

            weights = batch.normalized_weights()
            if weights is not None:
                grad_z = grad_z * weights[:, None].astype(grad_z.dtype)

            cotangent = settings.mu / len(batch) * grad_z
            gradient = gradient + with_standard_names(learner).representation_vjp(model, batch.x, cotangent)

        model = model + -lr * gradient
        steps += 1

    loss = float(learner.evaluate(params, data)["loss"])
    return Update(Tensor(model.flat - params.flat), data.total, {"loss": loss, "steps": float(steps)})


def compute_contrastive_gradient(z: Array, z_glob: Array, z_prev: Array, temperature: float) -> Array:
    """Return the gradient of each example's contrastive loss with respect to ``z``. Arrays have shape (n, width)."""
    s_g, grad_s_g = _cosine(z, z_glob)
    s_p, grad_s_p = _cosine(z, z_prev)
    p_negative = 1 / (1 + np.exp((s_g - s_p) / temperature))
    return p_negative / temperature * (grad_s_p - grad_s_g)


def _cosine(z: Array, other: Array) -> tuple[Array, Array]:
    """Return the cosine similarities, shape (n, 1), and their gradients with respect to ``z``; 0 for a zero vector."""
    z_norm = _compute_row_norms(z)
    other_norm = _compute_row_norms(other)
    z_unit = z / z_norm
    other_unit = other / other_norm
    cosine = (z_unit * other_unit).sum(axis=1, keepdims=True)

    return cosine, (other_unit - cosine * z_unit) / z_norm


def _compute_row_norms(vectors: Array) -> Array:
    """Return the norms, shape (n, 1). That of a zero vector is infinite here, so that dividing by it gives 0."""
    norms = np.linalg.norm(vectors, axis=1, keepdims=True)
    return np.where(norms, norms, np.inf)
