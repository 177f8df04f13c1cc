"""The translation of a learner's training settings into those that an SDK carries out."""

from __future__ import annotations

from typing import Any

from hansa.core.capabilities import LearnerFacts, get_learner_facts
from hansa.core.learner import Learner, LocalWork
from hansa.core.params import Layout
from hansa.device.task import LocalTraining, RateScale
from hansa.errors import ConfigError
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer, learning_rate
from hansa.learners.training.layer_rates import list_frozen_tensors, resolve_per_tensor


def check_learner(learner: Learner) -> None:
    """Check that devices can train as the learner does, so that a simulation shows what the fleet would compute.

    Raises:
        ConfigError: they cannot.
    """
    name = type(learner).__name__
    facts = get_learner_facts(learner)
    optimizer = facts.optimizer
    if not isinstance(optimizer, SGD | Adam | AdamW):
        raise ConfigError(f"Fleet: devices cannot run the learner {name}; use torch, linear, softmax or mlp")

    if facts.has_dp_sgd:
        raise ConfigError(f"Fleet: a fleet protects each device as a whole; remove {name}.dp_sgd")
    if facts.keep_optimizer:
        raise ConfigError(
            f"Fleet: a device trains too seldom to keep its optimizer's state; remove {name}.keep_optimizer"
        )
    if facts.precision != "float32":
        raise ConfigError(f"Fleet: devices compute in float32; remove {name}.precision")

    if facts.balances_classes:
        raise ConfigError(
            f"Fleet: a device's graph sees one batch, so it cannot balance the classes; give {name}.class_weights as numbers"
        )

    has_step_schedule = optimizer.describe().schedule_unit == "steps"
    if has_step_schedule and facts.steps is None:
        raise ConfigError(f"Fleet: a schedule over steps needs their number; set {name}.steps, or schedule over rounds")


def describe_training(learner: Learner, layout: Layout, round: int) -> LocalTraining:
    """Return how a device trains in a round, for a learner that has passed :func:`check_learner`."""
    facts = get_learner_facts(learner)
    optimizer = facts.optimizer
    assert isinstance(optimizer, SGD | Adam | AdamW)
    epochs = 1 if facts.epochs is None else facts.epochs
    steps = facts.steps

    is_per_step = optimizer.describe().schedule_unit == "steps"
    return LocalTraining(
        learning_rates=_list_learning_rates(optimizer, round, epochs, steps),
        rates_per="step" if is_per_step else "epoch",
        epochs=epochs,
        steps=steps,
        drop_last=facts.drop_last,
        max_grad_norm=facts.max_grad_norm,
        weight_decay=optimizer.weight_decay,
        rate_scales=_list_rate_scales(facts, layout, round),
        **_describe_optimizer(optimizer),
    )


def _describe_optimizer(optimizer: Optimizer) -> dict[str, Any]:
    """Return the fields of :class:`LocalTraining` that depend on the kind of optimizer."""
    if isinstance(optimizer, SGD):
        return {"optimizer": "sgd", "momentum": optimizer.momentum, "nesterov": optimizer.nesterov}

    beta_1, beta_2 = optimizer.betas
    kind = "adamw" if isinstance(optimizer, AdamW) else "adam"
    return {"optimizer": kind, "beta_1": beta_1, "beta_2": beta_2, "eps": optimizer.eps}


def _list_learning_rates(optimizer: Optimizer, round: int, epochs: int, steps: int | None) -> tuple[float, ...]:
    """Return the learning rate of each epoch or step, or a single one if it does not change within the round."""
    work = LocalWork(round=round)
    if optimizer.describe().schedule_unit not in ("epochs", "steps"):
        return (learning_rate(optimizer, work),)

    # With a number of steps, a device with few examples begins a new epoch at each.
    count = epochs if steps is None else steps
    return tuple(learning_rate(optimizer, work, epoch=index, step=index) for index in range(count))


def _list_rate_scales(facts: LearnerFacts, layout: Layout, round: int) -> tuple[RateScale, ...]:
    """Return the parts of the parameter vector that are frozen in a round, or learn at another rate."""
    layer_scales = facts.layer_lr_scales
    unfreezes = facts.unfreeze_at_round
    names = [name for name in layout.names if name not in layout.buffers]
    scales = resolve_per_tensor(names, layer_scales, 1.0)
    frozen = list_frozen_tensors(layout, round, rates=layer_scales, unfreezes=unfreezes)

    rate_scales = []
    for index, name in enumerate(names):
        scale = 0.0 if name in frozen else scales[name]
        if scale != 1:
            rate_scales.append(RateScale(layout.offsets[index], layout.offsets[index + 1], scale))
    return tuple(rate_scales)
