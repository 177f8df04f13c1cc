"""FedNova: normalized averaging, which removes the bias towards clients that take more local steps.

Source: Wang, Liu, Liang, Joshi and Poor, "Tackling the Objective Inconsistency Problem in Heterogeneous Federated
Optimization", NeurIPS 2020.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

from msgspec.structs import replace

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Mean,
    OptimizerConstraint,
    Params,
    Quorum,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    find_optimizer,
    get_positive_scalar,
    validation,
)
from hansa.errors import RunError
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(
    "In addition, a client reveals its effective number of local steps (``reach``). Clipping does not bound one"
    " client's influence on the model, because the server step is multiplied by the clients' mean ``reach``.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedNova(Synchronous):
    """FedNova: clients normalize their updates by their effective number of steps, and the server rescales the mean.

    ``a_i`` holds the coefficients of a client's gradients in its update: all 1 for vanilla SGD, larger with momentum,
    smaller with a proximal term. With the aggregation weights ``p_i``:

        tau_eff = sum(p_i * ||a_i||_1)
        w <- w + server_learning_rate * tau_eff * sum(p_i * delta_i / ||a_i||_1)

    With equal step counts this is FedAvg. Clipping applies to the normalized update, which has the scale of one step.

    *Differences from the paper*: with a proximal term, the authors' code takes ``tau_eff`` from the plain numbers of steps;
    here it always follows the formula above. As in the paper, clients are weighted by their numbers of examples.

    >>> FedNova(rounds=50, cohort=10).mu
    0.0

    Args:
        mu: the proximal coefficient, at least 0.
        server_learning_rate: positive.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD (with or without momentum), or its schedule counts epochs.
    """

    quorum: Quorum = 0.66
    mu: float = 0.0
    server_learning_rate: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("FedNova.mu", self.mu)
        validation.positive("FedNova.server_learning_rate", self.server_learning_rate)

    def requirements(self) -> Requirements:
        constraint = OptimizerConstraint(
            reason="it normalizes by the gradient coefficients a_i, which only SGD has in closed form",
            allows_momentum=True,
            schedule_units=("rounds", "steps"),
            waived_by=Feature.STEP_SIZES,
        )
        return Requirements(
            features={Feature.PROXIMAL_TERM} if self.mu else (),
            optimizer=constraint,
            proximal_terms={"mu": self.mu},
            tolerates_divergence=True,  # such a plan is still correct with one local step
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = find_optimizer(learner, unless=Feature.STEP_SIZES)
        term = objectives.proximal(self.mu)

        def work(local: ClientRound) -> LocalWork:
            return replace(term.work(round=local.round), traces_sgd=optimizer is None)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            if optimizer is None:
                displacement = update.scalars["displacement"]
                base_rate = update.scalars["base_rate"]
            else:
                rate = partial(optimizer.get_learning_rate, local.round)
                base_rate = rate(0)
                displacement = compute_displacement(
                    count_steps(update), rate, momentum=optimizer.momentum, nesterov=optimizer.nesterov, mu=self.mu
                )

            a_norm = displacement / base_rate  # one vanilla SGD step counts as 1
            delta = update.delta.scaled(1.0 / a_norm, local.params.layout.trained)
            return Update(delta, update.weight, {**update.scalars, "reach": a_norm}), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            factor = params.flat.dtype.type(self.server_learning_rate * get_positive_scalar(mean, "reach", round))
            return params.flat + factor * mean.delta, slots

        return Algorithm(step, work=work, report=report, scalars=("reach",))


def count_steps(update: Update) -> int:
    """Return the number of local steps in an update."""
    return max(1, round(update.scalars["steps"]))


def compute_displacement(
    steps: int, rate: Callable[[int], float], momentum: float = 0.0, nesterov: bool = False, mu: float = 0.0
) -> float:
    """Return ``||a_i||_1`` times the learning rate: the displacement of local training under a constant gradient of 1.

    This runs the optimizer's recursion on a scalar. For a constant rate it equals the paper's closed forms:

        vanilla SGD     rate * steps
        momentum        rate * (steps - momentum * (1 - momentum**steps) / (1 - momentum)) / (1 - momentum)
        proximal term   (1 - (1 - rate * mu)**steps) / mu

    >>> compute_displacement(3, lambda step: 0.5)
    1.5
    >>> compute_displacement(3, lambda step: 1.0, momentum=0.5)
    4.25
    >>> compute_displacement(2, lambda step: 0.5, mu=1.0)
    0.75
    """
    displacement = 0.0
    velocity = 0.0
    for step in range(steps):
        gradient = 1.0 - mu * displacement
        velocity = momentum * velocity + gradient
        direction = gradient + momentum * velocity if nesterov else velocity
        displacement += rate(step) * direction

    if not (math.isfinite(displacement) and displacement > 0):
        raise RunError(
            f"{steps} local steps with mu={mu:g} and momentum={momentum:g} do not move along the gradient",
            remedy="lower mu or the learning rate",
        )

    return displacement
