"""pFedMe: personalized federated learning with Moreau envelopes.

Source: T. Dinh, Tran and Nguyen, "Personalized Federated Learning with Moreau Envelopes", NeurIPS 2020.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, final

from hansa.algorithms import (
    Algorithm,
    Array,
    BatchFacts,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Mean,
    Params,
    ProtocolFacts,
    Requirements,
    Slots,
    StepContext,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    Update,
    VectorizedRule,
    defers_to_learner,
    get_optimizer,
    get_overrides,
    select_changed,
    validation,
)
from hansa.errors import PlanError

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(
        ThreatStatement("A personalized model never leaves its client.", when=lambda run: not run.runs_submitted_code),
    ),
)


@final
@defers_to_learner(local_steps="steps", batch_size="batch_size")
@dataclass(frozen=True, kw_only=True)
class PFedMe(Synchronous):
    """pFedMe: clients descend the Moreau envelope of their loss, whose proximal point is the personalized model.

    On one minibatch, ``inner_steps`` plain gradient steps at the learner's learning rate approximate the proximal point ``theta``.
    The learner applies the envelope's gradient with its own optimizer and clipping, at ``local_learning_rate``. With plain SGD:

        local step   theta ~ argmin F_i(theta) + lam / 2 * ||theta - w_i||^2
                     w_i <- w_i - local_learning_rate * lam * (w_i - theta)
        server       w   <- w + server_learning_rate * mean(w_i - w)

    *Differences from the paper*: only the sampled clients train, and they keep no ``theta`` between steps or rounds. Before
    evaluating, a client therefore takes ``local_steps * inner_steps`` full-batch steps of the learner's optimizer from the global
    model towards ``theta``, and its metrics describe that personalized model. Clients are weighted uniformly, as in the paper.

    >>> PFedMe(rounds=50, cohort=10).lam
    15.0

    Args:
        lam: the paper's lambda, positive. The steps diverge unless ``lam`` times the learner's learning rate is below
            2.
        local_learning_rate: the paper's eta, positive.
        local_steps: the paper's R, local steps per round; this default yields to ``epochs`` or ``steps`` that you set on the
            learner.
        inner_steps: the paper's K, gradient steps that approximate ``theta``.
        batch_size: the minibatch size; this default yields to a ``batch_size`` that you set on the learner.
        server_learning_rate: the paper's beta, positive.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not run step rules, or its learning rate is too high for ``lam``.
    """

    lam: float = 15.0
    local_learning_rate: float = 0.005
    local_steps: int = 20
    inner_steps: int = 5
    batch_size: int = 20
    server_learning_rate: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        for name in ("lam", "local_learning_rate", "server_learning_rate"):
            validation.positive(f"PFedMe.{name}", getattr(self, name))
        for name in ("local_steps", "inner_steps", "batch_size"):
            validation.count(f"PFedMe.{name}", getattr(self, name))

    def requirements(self) -> Requirements:
        training = {Feature.STEP_RULE, Feature.STEPS, Feature.BATCH_SIZE, Feature.LR_SCALE}
        personalization = {Feature.PROXIMAL_TERM, Feature.FULL_BATCH}
        return Requirements(
            features=training | personalization,
            proximal_terms={"lam": self.lam},
            overrides=select_changed(self),
            defaults={"steps": self.local_steps, "batch_size": self.batch_size},
            weights=ClientWeights("uniform"),
            prefers_arrays=True,
        )

    def facts(self) -> ProtocolFacts:
        batches = BatchFacts(size=self.batch_size, sampling="fresh", yields_to_learner=True)
        return replace(super().facts(), batches=batches)

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_optimizer(learner)
        overrides = get_overrides(self.requirements(), learner)
        if self.lam * optimizer.learning_rate >= 2:  # the limit of plain gradient steps, whatever the optimizer
            settings = f"lam {self.lam:g} and learning rate {optimizer.learning_rate:g}"
            raise PlanError([f"PFedMe diverges with {settings}: lower one of them"])

        def work(local: ClientRound) -> LocalWork:
            # A schedule over rounds acts on the inner steps, and one over epochs or steps on the outer steps.
            inner_rate = optimizer.learning_rate
            if optimizer.schedule_unit == "rounds":
                inner_rate = optimizer.get_learning_rate(local.round)

            rule = VectorizedRule(EnvelopeGradient(self.lam, self.inner_steps, inner_rate))
            lr_scale = self.local_learning_rate / inner_rate if inner_rate else 0.0
            return LocalWork(round=local.round, step_rule=rule, lr_scale=lr_scale, batches_per_step=1, **overrides)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            return Update(update.delta, 1.0, update.scalars), local.client_state

        def tune(local: ClientRound) -> LocalWork:
            return LocalWork(proximal=self.lam, steps=self.local_steps * self.inner_steps, full_batch=True)

        def server_step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            return params.flat + params.flat.dtype.type(self.server_learning_rate) * mean.delta, slots

        return Algorithm(server_step, work=work, report=report, tune=tune)


@final
@dataclass(frozen=True)
class EnvelopeGradient:
    """The step rule that returns ``lam * (w - theta)``, the gradient of the Moreau envelope on the step's batch."""

    lam: float
    inner_steps: int
    inner_rate: float

    def __call__(self, step: StepContext) -> Array:
        # The iteration is on ``w - theta``, which is too small to be recovered precisely from ``theta``.
        distance = self.inner_rate * step.gradient()
        for _ in range(self.inner_steps - 1):
            gradient = step.gradient(at=step.params - distance)
            distance *= 1 - self.inner_rate * self.lam
            distance += self.inner_rate * gradient

        return self.lam * distance
