"""MOON: model-contrastive federated learning.

A contrastive loss pulls a client's representations towards the global model's and away from those of its previous
local model.

Source: Li, He and Song, "Model-Contrastive Federated Learning", CVPR 2021.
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
    Slots,
    StepContext,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    Update,
    defers_to_learner,
    fedavg_step,
    get_overrides,
    select_changed,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(
        ThreatStatement(
            "The previous local model never leaves its client.", when=lambda run: not run.runs_submitted_code
        ),
    ),
)

_PREVIOUS_MODEL: Final = "last model"


@final
@defers_to_learner(epochs="epochs", batch_size="batch_size")
@dataclass(frozen=True, kw_only=True)
class MOON(Synchronous):
    """MOON: each client minimizes its loss plus a model-contrastive loss, with the learner's optimizer.

    With the temperature ``t``, the local objective is:

        F_i(w) + mu * mean(-log(exp(s_g / t) / (exp(s_g / t) + exp(s_p / t))))

    ``s_g`` and ``s_p`` are the cosine similarities of an example's representation to its representation under the
    global model and under the client's previous local model. Those two models are frozen, and run in evaluation mode. In a
    client's first round ``s_g = s_p``, so that round is FedAvg.

    *Differences from the paper*: the representation is the input of the model's last layer, so the paper's projection head must
    be part of your model. Clients are weighted by their numbers of examples, as in the paper.

    >>> MOON(rounds=50, cohort=10).mu
    1.0

    Args:
        mu: the weight of the contrastive loss, at least 0; 0 is FedAvg.
        temperature: positive.
        epochs: local epochs per round, in place of the learner's; at this default, the learner's apply.
        batch_size: the minibatch size, in place of the learner's; at this default, the learner's applies.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner has no representations, or does not run step rules, for example because it uses DP-SGD.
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
        return Requirements(
            features={Feature.STEP_RULE, Feature.REPRESENTATIONS, Feature.EPOCHS, Feature.BATCH_SIZE},
            overrides=select_changed(self),
            remedy="use FedAvg, or the learner MLP or Torch",
        )

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), batches=BatchFacts(size=self.batch_size, yields_to_learner=True))

    def algorithm(self, learner: Learner) -> Algorithm:
        overrides = get_overrides(self.requirements(), learner)

        def work(local: ClientRound) -> LocalWork:
            rule = partial(
                compute_moon_gradient,
                global_model=local.params.flat,
                previous_model=local.client_state.get(_PREVIOUS_MODEL, local.params.flat),
                mu=self.mu,
                temperature=self.temperature,
            )
            return LocalWork(round=local.round, step_rule=rule, **overrides)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            return update, {_PREVIOUS_MODEL: local.params.flat + update.delta.array}

        return Algorithm(fedavg_step, work=work, report=report)


def compute_moon_gradient(
    step: StepContext, global_model: Array, previous_model: Array, mu: float, temperature: float
) -> Array:
    """Return the gradient of the batch's loss plus ``mu`` times its contrastive loss."""
    gradient = step.gradient()
    if mu == 0:
        return gradient

    z = step.representation()
    z_glob = step.representation(at=global_model)
    z_prev = step.representation(at=previous_model)
    grad_z = compute_contrastive_gradient(z, z_glob, z_prev, temperature)

    return gradient + step.representation_vjp(mu * step.example_weights[:, None] * grad_z)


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
