"""What an algorithm may know about a learner's optimizer, and what it may demand of it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, final

from hansa.core.capabilities.features import Feature

ScheduleUnit: TypeAlias = Literal["rounds", "epochs", "steps"]


def _constant_factor(index: int) -> float:
    return 1.0


@final
@dataclass(frozen=True, kw_only=True)
class OptimizerInfo:
    """The hyperparameters of a learner's local optimizer.

    Args:
        kind: the optimizer's class name, such as ``"SGD"`` or ``"AdamW"``.
        learning_rate: the learning rate before any schedule.
        momentum, nesterov: those of SGD.
        weight_decay: the coefficient of the weight decay.
        schedule_unit: what the learning-rate schedule counts; None if the rate is constant.
        schedule: maps the number of those units that have passed to a factor on the learning rate.
        has_layer_rates: whether some layers have a learning rate of their own, or are frozen for some rounds.
        keeps_state: whether momentum and moments carry over from one local training to the next.
    """

    kind: str
    learning_rate: float
    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    schedule_unit: ScheduleUnit | None = None
    schedule: Callable[[int], float] = field(default=_constant_factor, compare=False, repr=False)
    has_layer_rates: bool = False
    keeps_state: bool = False

    @property
    def has_state(self) -> bool:
        """Whether a step depends on earlier gradients, through momentum or moments."""
        return self.kind != "SGD" or self.momentum > 0

    def get_learning_rate(self, round: int, step: int = 0) -> float:
        """Return the learning rate of the local step ``step`` (from 0) in the first epoch of ``round`` (from 1)."""
        if self.schedule_unit is None:
            return self.learning_rate

        elapsed = {"rounds": round - 1, "epochs": 0, "steps": step}[self.schedule_unit]
        if elapsed < 0:  # round 0 is training outside any round, which has no schedule
            return self.learning_rate
        return self.learning_rate * self.schedule(elapsed)


@final
@dataclass(frozen=True, kw_only=True)
class OptimizerConstraint:
    """The forms of SGD for which an algorithm's formulas hold.

    A formula in the learning rate or the number of steps is incorrect with another optimizer, not merely slower. An optimizer
    that the learner does not describe therefore never passes.

    Args:
        reason: why the algorithm needs SGD, as a clause such as "its momentum is the server's".
        allows_momentum: whether SGD may have momentum within a local training.
        allows_kept_momentum: whether that momentum may also carry over between local trainings.
        allows_weight_decay: whether it may have weight decay.
        allows_layer_rates: whether layers may have learning rates of their own.
        schedule_units: what a learning-rate schedule may count.
        waived_by: a feature with which a learner measures what the algorithm would otherwise derive from the hyperparameters.
            A learner that offers it is exempt.
        is_advisory: whether the algorithm still trains with another optimizer and only loses a guarantee, so that a warning
            suffices.
    """

    reason: str
    allows_momentum: bool = False
    allows_kept_momentum: bool = False
    allows_weight_decay: bool = True
    allows_layer_rates: bool = False
    schedule_units: tuple[ScheduleUnit, ...] = ("rounds",)
    waived_by: Feature | None = None
    is_advisory: bool = False
