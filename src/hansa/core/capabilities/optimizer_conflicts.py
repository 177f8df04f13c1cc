"""Conflicts over the learner's optimizer: one for which an algorithm is incorrect, or whose settings cannot act."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hansa.core.capabilities.finding import Conflict, Severity
from hansa.core.capabilities.optimizer import OptimizerConstraint
from hansa.core.capabilities.records import Capabilities, Requirements
from hansa.core.capabilities.setting_conflicts import list_overridden_settings


def compare_optimizer(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report an optimizer for which the algorithm's formulas do not hold."""
    constraint = required.optimizer
    if constraint is None or constraint.waived_by in offered.features:
        return

    severity: Severity = "warning" if constraint.is_advisory else "error"
    for setting, problem, remedy in _list_violations(constraint, offered):
        message = f"{required.name} {problem}: {constraint.reason}; {remedy}"
        yield Conflict(severity, "optimizer.unsupported", f"learner.{setting}", message)


def _list_violations(constraint: OptimizerConstraint, offered: Capabilities) -> Iterator[tuple[str, str, str]]:
    """Yield the setting, the problem and the remedy of each way in which the optimizer violates ``constraint``."""
    optimizer = offered.optimizer
    if optimizer is None or optimizer.kind != "SGD":
        actual = "an unknown one" if optimizer is None else optimizer.kind
        problem = f"needs a learner whose optimizer is SGD, this one has {actual}"
        remedy = (
            "make sure that it is SGD" if constraint.is_advisory else f"use FedAvg with this {offered.name} learner"
        )
        yield "optimizer", problem, remedy
        return

    if optimizer.has_layer_rates and not constraint.allows_layer_rates:
        problem = "needs one learning rate for all layers"
        yield "layer_lr_scales", problem, "remove layer_lr_scales and unfreeze_at_round"

    if optimizer.momentum and not constraint.allows_momentum:
        yield "optimizer.momentum", f"needs SGD without momentum, not {optimizer.momentum}", "remove the momentum"
    elif optimizer.momentum and optimizer.keeps_state and not constraint.allows_kept_momentum:
        yield "keep_optimizer", "needs momentum that starts at 0 in each round", "remove keep_optimizer"

    if optimizer.weight_decay and not constraint.allows_weight_decay:
        problem = f"needs SGD without weight decay, not {optimizer.weight_decay}"
        yield "optimizer.weight_decay", problem, "remove weight_decay"

    unit = optimizer.schedule_unit
    if unit is not None and unit not in constraint.schedule_units:
        problem = f"cannot follow a learning-rate schedule over {unit}"
        yield "optimizer.schedule", problem, f"use one over {' or '.join(constraint.schedule_units)}"


def check_proximal_stability(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report a proximal term on which SGD diverges.

    On a quadratic with curvature ``mu``, SGD diverges from ``learning_rate * mu = 2 * (1 + momentum)``. Nesterov momentum divides
    that limit by ``1 + 2 * momentum``.
    """
    optimizer = offered.optimizer
    if optimizer is None or optimizer.kind != "SGD":
        return

    limit = 2 * (1 + optimizer.momentum)
    if optimizer.nesterov:
        limit /= 1 + 2 * optimizer.momentum

    severity: Severity = "warning" if required.tolerates_divergence else "error"
    for name, mu in required.proximal_terms.items():
        if mu * optimizer.learning_rate >= limit:
            settings = f"{name} {mu:g} and learning rate {optimizer.learning_rate:g}"
            message = f"{required.name} diverges with {settings}: lower one of them"
            yield Conflict(severity, "optimizer.diverges", f"protocol.{name}", message)


def check_layer_rates(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report per-layer settings under a protocol whose own optimizer would move the layers that they slow down or freeze."""
    if required.rejects_layer_rates and offered.optimizer is not None and offered.optimizer.has_layer_rates:
        message = (
            f"{required.name} {required.rejects_layer_rates}, which does not support per-layer settings; remove"
            " layer_lr_scales and unfreeze_at_round"
        )
        yield Conflict("error", "optimizer.unsupported", "learner.layer_lr_scales", message)


def check_single_step(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report optimizer settings that act only from the second step of a local training, if it has no second step."""
    optimizer = offered.optimizer
    override = list_overridden_settings(required, offered).get("steps")
    steps = offered.get_setting("steps") if override is None else override.value
    if optimizer is None or steps != 1:
        return

    situation = f"{required[0].name} takes one step per local training"
    if optimizer.has_state and not optimizer.keeps_state:
        setting = "momentum" if optimizer.kind == "SGD" else "betas"
        message = (
            f"the optimizer's {setting} cannot act, because {situation}, and the learner resets its optimizer for each;"
            " set keep_optimizer = true on the learner, or take more steps"
        )
        yield Conflict("warning", "optimizer.state_lost", f"learner.optimizer.{setting}", message)

    if optimizer.schedule_unit in ("epochs", "steps"):
        message = (
            f"the learning-rate schedule over {optimizer.schedule_unit} cannot act, because {situation}, and the"
            " schedule restarts in each; use one over rounds"
        )
        yield Conflict("warning", "optimizer.schedule_unused", "learner.optimizer.schedule", message)


def check_kept_state(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report state that the learner should keep between rounds but cannot, and a request to keep state that has no effect."""
    trains_once = any(requirements.trains_once for requirements in required)
    if offered.lost_state and not trains_once:
        yield Conflict("warning", "state.lost", "learner", f"the learner {offered.lost_state}")

    optimizer = offered.optimizer
    if optimizer is None or not optimizer.keeps_state:
        return

    if trains_once:
        message = f"keep_optimizer has no effect, because each party trains only once in {required[0].name}; remove it"
        yield Conflict("warning", "optimizer.trains_once", "learner.keep_optimizer", message)
    elif not optimizer.has_state:
        message = (
            "keep_optimizer has no effect, because SGD without momentum has no state; set a momentum, or remove it"
        )
        yield Conflict("warning", "optimizer.stateless", "learner.keep_optimizer", message)
