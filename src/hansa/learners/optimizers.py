"""Local optimizers, as values that every learner can apply.

Each follows the formula that PyTorch documents for the class of the same name, so that learners agree. Momentum and
moments start at zero in every local training, unless the learner has ``keep_optimizer``.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TypeAlias, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import OptimizerInfo
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.learners.schedules import Constant, Cosine, Exponential, Linear, Schedule, StepDecay, Warmup


@final
@dataclass(frozen=True, slots=True)
class SGD:
    """Stochastic gradient descent.

    With ``g`` the gradient plus ``weight_decay * w``: ``b = momentum * b + g`` (the first ``b`` is ``g``), then
    ``w -= rate * b``, or ``w -= rate * (g + momentum * b)`` with ``nesterov``.

    >>> SGD(0.05).learning_rate
    0.05

    Args:
        learning_rate: above 0.
        momentum: in [0, 1).
        nesterov: use Nesterov momentum; needs ``momentum`` above 0.
        weight_decay: the factor of the L2 term's gradient, 0 or above.
        schedule: a factor on the learning rate.

    Raises:
        ConfigError: a value is out of its range.

    Source: Sutskever, Martens, Dahl and Hinton, "On the importance of initialization and momentum in deep learning",
    ICML 2013, in the form of ``torch.optim.SGD``.
    """

    learning_rate: float
    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    schedule: Schedule = field(default_factory=Constant)

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("SGD.learning_rate", self.learning_rate)
        validation.in_unit("SGD.momentum", self.momentum, one=False)
        validation.not_negative("SGD.weight_decay", self.weight_decay)
        if self.nesterov and self.momentum == 0:
            raise ConfigError("SGD.nesterov needs a momentum above 0; set SGD.momentum, for example to 0.9")

        _check_schedule("SGD", self.schedule)

    def describe(self) -> OptimizerInfo:
        """Return the hyperparameters in the form of a learner's capabilities."""
        return replace(_describe(self), momentum=self.momentum, nesterov=self.nesterov)


@final
@dataclass(frozen=True, slots=True)
class Adam:
    """Adam with bias correction; ``weight_decay`` is an L2 term added to the gradient.

    >>> Adam().betas
    (0.9, 0.999)

    Args:
        learning_rate: above 0.
        betas: decay of the first and of the second moment, each in [0, 1).
        eps: added to the root of the second moment, above 0.
        weight_decay: the factor of the L2 term's gradient, 0 or above.
        schedule: a factor on the learning rate.

    Raises:
        ConfigError: a value is out of its range.

    Source: Kingma and Ba, "Adam: A method for stochastic optimization", ICLR 2015, algorithm 1.
    """

    learning_rate: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0
    schedule: Schedule = field(default_factory=Constant)

    def __post_init__(self) -> None:
        coerce_fields(self)
        _check_adam("Adam", self)

    def describe(self) -> OptimizerInfo:
        """Return the hyperparameters in the form of a learner's capabilities."""
        return _describe(self)


@final
@dataclass(frozen=True, slots=True)
class AdamW:
    """Adam with decoupled weight decay: ``w -= rate * weight_decay * w`` before each step.

    >>> AdamW(0.01).weight_decay
    0.01

    Args:
        learning_rate: above 0.
        betas: decay of the first and of the second moment, each in [0, 1).
        eps: added to the root of the second moment, above 0.
        weight_decay: the decoupled decay, 0 or above.
        schedule: a factor on the learning rate, and so on the decay.

    Raises:
        ConfigError: a value is out of its range.

    Source: Loshchilov and Hutter, "Decoupled weight decay regularization", ICLR 2019, algorithm 2.
    """

    learning_rate: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.01
    schedule: Schedule = field(default_factory=Constant)

    def __post_init__(self) -> None:
        coerce_fields(self)
        _check_adam("AdamW", self)

    def describe(self) -> OptimizerInfo:
        """Return the hyperparameters in the form of a learner's capabilities."""
        return _describe(self)


Optimizer: TypeAlias = SGD | Adam | AdamW
"""Any local optimizer."""


def learning_rate(optimizer: Optimizer, work: LocalWork, epoch: int = 0, step: int = 0) -> float:
    """Return the learning rate of one local step, with the schedule and the algorithm's factor applied.

    >>> from hansa.learners.schedules import StepDecay
    >>> [learning_rate(SGD(0.5, schedule=StepDecay(10, 0.1)), LocalWork(round=round)) for round in (1, 10, 11)]
    [0.5, 0.5, 0.05]

    Args:
        optimizer: the learner's optimizer.
        work: the algorithm's settings, of which ``round`` and ``learning_rate`` count.
        epoch: the local epoch in this training, from 0.
        step: the local step in this training, from 0.
    """
    index = {"rounds": work.round - 1, "epochs": epoch, "steps": step}[optimizer.schedule.over]
    factor = 1.0 if index < 0 else optimizer.schedule.factor(index)
    return optimizer.learning_rate * factor * work.lr_scale


def _describe(optimizer: Optimizer) -> OptimizerInfo:
    schedule = optimizer.schedule
    return OptimizerInfo(
        kind=type(optimizer).__name__,
        learning_rate=optimizer.learning_rate,
        weight_decay=optimizer.weight_decay,
        schedule_unit=None if isinstance(schedule, Constant) else schedule.over,
        schedule=schedule.factor,
    )


def _check_adam(name: str, optimizer: Adam | AdamW) -> None:
    validation.positive(f"{name}.learning_rate", optimizer.learning_rate)
    if not isinstance(optimizer.betas, tuple | list) or len(optimizer.betas) != 2:
        raise ConfigError(f"{name}.betas must be two numbers, such as (0.9, 0.999), not {optimizer.betas!r}")

    for index, beta in enumerate(optimizer.betas):
        validation.in_unit(f"{name}.betas[{index}]", beta, one=False)

    validation.positive(f"{name}.eps", optimizer.eps)
    validation.not_negative(f"{name}.weight_decay", optimizer.weight_decay)
    _check_schedule(name, optimizer.schedule)


def _check_schedule(name: str, schedule: object) -> None:
    if not isinstance(schedule, Constant | StepDecay | Exponential | Cosine | Linear | Warmup):
        raise ConfigError(f"{name}.schedule must be a schedule, such as Cosine(total=100), not {schedule!r}")
