"""Access to a learner's SGD hyperparameters, for algorithms whose formulas depend on them.

A formula in the local learning rate or step count is incorrect with another optimizer, not merely slower, so such
algorithms validate the optimizer here.
"""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

from hansa.core.learner import Learner, LocalWork
from hansa.errors import PlanError
from hansa.learners.capabilities import supports_work
from hansa.learners.optimizers import SGD, learning_rate
from hansa.learners.schedules import Constant, Over


@runtime_checkable
class HasOptimizer(Protocol):
    """A learner that exposes its optimizer."""

    @property
    def optimizer(self) -> Any:
        """A value of :mod:`hansa.learners.optimizers`."""
        ...


def require_sgd(
    learner: Learner,
    algorithm: str,
    reason: str,
    *,
    momentum: bool = False,
    decay: bool = True,
    schedules: tuple[Over, ...] = ("rounds",),
) -> SGD:
    """Return the learner's optimizer after checking that it is a supported form of SGD.

    Args:
        learner: must have an ``optimizer`` attribute.
        algorithm: the algorithm's name, for error messages.
        reason: why the algorithm needs SGD, for error messages.
        momentum: whether momentum is allowed.
        decay: whether weight decay is allowed; algorithms that run their own steps do not apply it.
        schedules: the units in which a learning-rate schedule may count; a constant schedule is always allowed.

    Raises:
        PlanError: the optimizer is not SGD, or has unsupported momentum, weight decay, schedule or per-layer rates.
    """
    optimizer = learner.optimizer if isinstance(learner, HasOptimizer) else None
    if not isinstance(optimizer, SGD):
        actual = "no attribute 'optimizer'" if optimizer is None else type(optimizer).__name__
        problem = f"{algorithm} needs a learner whose optimizer is SGD, this one has {actual}"
        raise PlanError([f"{problem}: {reason}; use FedAvg with this {type(learner).__name__} learner"])

    if getattr(learner, "rates", None) or getattr(learner, "unfreezes", None):
        raise PlanError(
            [
                f"{algorithm} needs one learning rate for all layers, so remove layer_lr_scales and unfreeze_at_round: {reason}"
            ]
        )
    if optimizer.momentum and not momentum:
        raise PlanError([f"{algorithm} needs SGD without momentum, not {optimizer.momentum}: {reason}"])
    if optimizer.weight_decay and not decay:
        raise PlanError([f"{algorithm} needs SGD without weight decay, not {optimizer.weight_decay}: {reason}"])

    if not isinstance(optimizer.schedule, Constant) and optimizer.schedule.over not in schedules:
        units = " or ".join(schedules)
        actual = f"a learning-rate schedule over {optimizer.schedule.over}"
        raise PlanError([f"{algorithm} cannot follow {actual}: {reason}; use one over {units}"])

    return optimizer


def find_sgd(learner: Learner, algorithm: str, reason: str, **allowed: Any) -> SGD | None:
    """Return the learner's optimizer as :func:`require_sgd` does, or None if the learner runs the user's own.

    The algorithm then sets ``LocalWork.traces_sgd``, and reads the true step sizes from the update's scalars.
    """
    if supports_work(learner, "traces_sgd"):
        return None
    return require_sgd(learner, algorithm, reason, **allowed)


def require_stable_proximal(learner: Learner, algorithm: str, mu: float, name: str = "lam") -> None:
    """Check that SGD is stable on a proximal term with coefficient ``mu``.

    On a quadratic with curvature ``mu``, SGD diverges from ``learning_rate * mu = 2 * (1 + momentum)``. Nesterov
    momentum divides that limit by ``1 + 2 * momentum``.

    Args:
        learner: its optimizer is checked if it is SGD.
        algorithm: the algorithm's name, for the error message.
        mu: the proximal coefficient.
        name: the name of the setting that holds ``mu``.

    Raises:
        PlanError: the steps would diverge.
    """
    optimizer = learner.optimizer if isinstance(learner, HasOptimizer) else None
    if not isinstance(optimizer, SGD):
        return

    limit = 2 * (1 + optimizer.momentum)
    if optimizer.nesterov:
        limit /= 1 + 2 * optimizer.momentum
    if mu * optimizer.learning_rate >= limit:
        settings = f"{name} {mu:g} and learning rate {optimizer.learning_rate:g}"
        raise PlanError([f"{algorithm} diverges with {settings}: lower one of them"])


def get_learning_rate(optimizer: SGD, round: int, step: int = 0) -> float:
    """Return the learning rate of local step ``step`` (from 0) in ``round``."""
    return learning_rate(optimizer, LocalWork(round=round), step=step)
