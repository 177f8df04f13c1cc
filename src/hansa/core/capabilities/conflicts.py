"""The comparison of what a protocol and its stages need with what a learner offers.

A conflict is an error if the run would compute something other than the algorithm, and a warning if it would be correct but
leave one of the user's settings without effect.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from hansa.core.capabilities.data_options import OPTIONS, DataDescription
from hansa.core.capabilities.features import Feature
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.optimizer import OptimizerConstraint
from hansa.core.capabilities.records import FULL_BATCH, Capabilities, Requirements
from hansa.core.capabilities.stage_conflicts import compare_update_handling, compare_weights

_LOAD_ARRAYS: Final = "load the data with hs.data.arrays, or from an npz, csv or parquet source"


class Override(NamedTuple):
    """A setting of the learner that an algorithm replaces with ``value``, or leaves unused if ``value`` is None."""

    algorithm: str
    value: object


def find_conflicts(
    required: Sequence[Requirements], offered: Capabilities | None, data: DataDescription | None = None
) -> list[Conflict]:
    """Compare the requirements of a protocol and its stages with a learner's capabilities.

    >>> fedprox = Requirements(name="FedProx", features={Feature.PROXIMAL_TERM})
    >>> [conflict.code for conflict in find_conflicts([fedprox], Capabilities(name="Centroids"))]
    ['feature.unsupported']

    Args:
        required: the records of the protocol, its own first, and those of the stages.
        offered: the learner's record; None if the protocol uses no learner.
        data: the run's data; None if it is not known yet.
    """
    conflicts: list[Conflict] = []
    if offered is not None:
        for requirements in required:
            conflicts += _compare_features(requirements, offered)
            conflicts += _report_fallbacks(requirements, offered)
            conflicts += _check_emulation(requirements, offered)
            conflicts += _compare_optimizer(requirements, offered)
            conflicts += _check_proximal_stability(requirements, offered)
            conflicts += _check_dp_sgd(requirements, offered)
            conflicts += _check_layer_rates(requirements, offered)

        conflicts += _check_local_tensors(required, offered)
        conflicts += _compare_settings(required, offered)
        conflicts += _check_restated_settings(required, offered)
        conflicts += _check_single_step(required, offered)
        conflicts += _check_kept_state(offered)

    conflicts += compare_weights(required)
    conflicts += compare_update_handling(required)

    if data is not None:
        for name in sorted(data.options):
            conflicts += _compare_data_option(name, required, offered)
        if data.is_lazy and offered is not None:
            conflicts += _check_lazy_data(required, offered)
        if data.has_only_options:
            conflicts += _check_missing_loader(required)

    return conflicts


def _compare_features(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report the features that the learner lacks, and those that it is only assumed to have."""
    available = {*offered.features, *offered.emulated}
    if Feature.STEP_RULE in list_emulated_features(required, offered):  # the engine then runs the whole loop
        available |= {Feature.EPOCHS, Feature.STEPS, Feature.BATCH_SIZE, Feature.LR_SCALE}

    undeclared = [feature for feature in Feature if feature in required.features and feature not in available]
    assumed = [feature.value for feature in undeclared if feature in offered.assumed]
    missing = [feature.value for feature in undeclared if feature not in offered.assumed]

    if missing:
        problem = f"{required.name} needs {' and '.join(missing)}, which the learner {offered.name} does not support"
        if offered.limited_by:
            message = f"{problem} with {offered.limited_by}; {required.remedy or 'use FedAvg'}, or remove that setting"
        elif Feature.LOSS_TERM in undeclared:
            message = f"{problem}; {required.remedy or 'use the learner Torch'}"
        else:
            message = f"{problem}; {required.remedy or 'use FedAvg, or a learner such as Softmax, MLP or Torch'}"
        yield Conflict("error", "feature.unsupported", "learner", message)

    if assumed:
        message = (
            f"{required.name} needs {' and '.join(assumed)}, but the learner {offered.name} does not declare what it"
            " supports, and may ignore that; give it a method capabilities() that lists its features"
        )
        yield Conflict("warning", "feature.undeclared", "learner", message)


def _report_fallbacks(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report the features for which the learner departs from one of its settings."""
    for feature in Feature:
        if feature in required.features and feature in offered.fallbacks:
            message = f"{required.name} needs {feature.value}, for which the learner {offered.name} {offered.fallbacks[feature]}"
            yield Conflict("warning", "feature.fallback", "learner", message)


def list_emulated_features(required: Requirements, offered: Capabilities) -> list[Feature]:
    """Return the required features that the engine has to provide in the learner's place."""
    return [feature for feature in offered.emulated if feature in required.features]


def _check_emulation(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report what the engine cannot match when it provides a feature in the learner's place."""
    emulated = list_emulated_features(required, offered)
    if Feature.STEP_RULE in emulated:
        message = (
            f"{required.name} needs {Feature.STEP_RULE.value}, but the learner {offered.name} does not declare what it"
            " supports, so Hansa runs the steps, possibly without the learner's dropout and gradient clipping; let its"
            " fit() follow LocalWork.step_rule, and list Feature.STEP_RULE in its capabilities()"
        )
        yield Conflict("warning", "feature.emulated", "learner", message)

    if Feature.LOGIT_OFFSETS in emulated and offered.optimizer is not None and offered.optimizer.weight_decay:
        message = (
            f"{required.name} shifts the logits of the learner {offered.name} through its output biases, and weight decay"
            " would shrink that shift; set weight_decay = 0"
        )
        yield Conflict("error", "optimizer.unsupported", "learner.optimizer.weight_decay", message)


def _compare_optimizer(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report an optimizer for which the algorithm's formulas do not hold."""
    constraint = required.optimizer
    if constraint is None or constraint.waived_by in offered.features:
        return

    for setting, problem, remedy in _list_violations(constraint, offered):
        message = f"{required.name} {problem}: {constraint.reason}; {remedy}"
        yield Conflict(
            "warning" if constraint.is_advisory else "error", "optimizer.unsupported", f"learner.{setting}", message
        )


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


def _check_proximal_stability(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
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

    for name, mu in required.proximal_terms.items():
        if mu * optimizer.learning_rate >= limit:
            settings = f"{name} {mu:g} and learning rate {optimizer.learning_rate:g}"
            message = f"{required.name} diverges with {settings}: lower one of them"
            yield Conflict("error", "optimizer.diverges", f"protocol.{name}", message)


def _check_dp_sgd(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report an algorithm that would release something about the training data without noise."""
    if required.rejects_dp_sgd and offered.uses_dp_sgd:
        message = (
            f"{required.name} {required.rejects_dp_sgd}, which DP-SGD does not cover; use FedAvg, or remove 'dp_sgd'"
        )
        yield Conflict("error", "dp_sgd.unsupported", "learner.dp_sgd", message)


def _check_layer_rates(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report per-layer settings under a protocol whose own optimizer would move the layers that they slow down or freeze."""
    if required.rejects_layer_rates and offered.optimizer is not None and offered.optimizer.has_layer_rates:
        message = (
            f"{required.name} {required.rejects_layer_rates}, which does not support per-layer settings; remove"
            " layer_lr_scales and unfreeze_at_round"
        )
        yield Conflict("error", "optimizer.unsupported", "learner.layer_lr_scales", message)


def _check_local_tensors(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report local tensors under a protocol whose clients would not store them."""
    if offered.has_local_tensors and not any(requirements.allows_local_tensors for requirements in required):
        message = (
            f"{required[0].name} cannot keep tensors local; remove 'local' from the learner's roles, or use a"
            " synchronous algorithm such as fedavg"
        )
        yield Conflict("error", "roles.unsupported", "learner.roles", message)


def resolve_overrides(required: Requirements, offered: Capabilities) -> dict[str, Any]:
    """Return an algorithm's ``overrides``, and those of its ``defaults`` for which the user chose nothing on the learner."""
    chosen = {name for name, setting in offered.settings.items() if not setting.is_default}
    if chosen & {"epochs", "steps"}:  # either one determines the length of training
        chosen |= {"epochs", "steps"}

    defaults = {name: int(value) for name, value in required.defaults.items() if name not in chosen}
    return {**defaults, **required.overrides}


def list_overridden_settings(required: Sequence[Requirements], offered: Capabilities) -> dict[str, Override]:
    """Return the training settings that the algorithm determines, by name.

    A number of steps and a number of epochs are alternatives, so overriding either leaves the other unused. A full batch leaves
    nothing to drop or to accumulate. A protocol with an optimizer of its own bypasses the learner's whole training loop.
    """
    overrides = {}
    for requirements in required:
        replaced = resolve_overrides(requirements, offered)
        unused = []
        if "steps" in replaced:
            unused.append("epochs")
        if "epochs" in replaced:
            unused.append("steps")
        if replaced.get("batch_size") == FULL_BATCH:
            unused += ["drop_last", "accumulate_grad_batches", "shuffle"]
        if "optimizer" in replaced:
            unused += ["drop_last", "accumulate_grad_batches", "max_grad_norm", "keep_optimizer"]

        for name in unused:
            if name in offered.settings:
                overrides[name] = Override(requirements.name, None)
        for name, value in replaced.items():
            overrides[name] = Override(requirements.name, value)

    return overrides


def _compare_settings(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report each setting that the user chose and the algorithm overrides."""
    overrides = list_overridden_settings(required, offered)
    replaced = {name: override.value for name, override in overrides.items() if override.value is not None}
    replacements = ", ".join(f"{name} = {value}" for name, value in replaced.items())
    is_one_epoch = replaced.get("steps") == 1 and replaced.get("batch_size") == FULL_BATCH

    for name, override in overrides.items():
        setting = offered.settings.get(name)
        if setting is None or setting.is_default or setting.value == override.value:
            continue

        if name == "epochs" and setting.value == 1 and is_one_epoch:
            continue

        message = (
            f"{override.algorithm} overrides the learner's {name} = {setting.value}, because it trains with"
            f" {replacements}; remove {name} from the learner, or change the protocol's settings"
        )
        yield Conflict("warning", "setting.overridden", f"learner.{name}", message)


def _check_restated_settings(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report each default of the algorithm that the user wrote out, and that yields to another value of the learner's."""
    overrides = list_overridden_settings(required, offered)
    for requirements in required:
        for name, value in requirements.restated.items():
            applied = name
            if name != "batch_size":  # the learner's steps take precedence over its epochs
                applied = "epochs" if offered.get_setting("steps") is None else "steps"

            learner_value = offered.get_setting(applied)
            if name in overrides or learner_value is None or (applied, learner_value) == (name, value):
                continue

            message = (
                f"{required[0].name} has {name} = {value} by default, so that value counts as not set, and the learner's"
                f" {applied} = {learner_value} applies; change {applied} on the learner instead"
            )
            yield Conflict("warning", "setting.yields", f"learner.{applied}", message)


def _check_single_step(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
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


def _check_kept_state(offered: Capabilities) -> Iterator[Conflict]:
    """Report a learner that is asked to keep the state of an optimizer which has none."""
    optimizer = offered.optimizer
    if optimizer is not None and optimizer.keeps_state and not optimizer.has_state:
        message = (
            "keep_optimizer has no effect, because SGD without momentum has no state; set a momentum, or remove it"
        )
        yield Conflict("warning", "optimizer.stateless", "learner.keep_optimizer", message)


def _compare_data_option(
    name: str, required: Sequence[Requirements], offered: Capabilities | None
) -> Iterator[Conflict]:
    """Report an option of the data that the protocol or the learner would ignore."""
    option = OPTIONS[name]
    components: dict[str, Sequence[Requirements | Capabilities]] = {"protocol": required}
    if option.needs_learner and offered is not None:
        components["learner"] = [offered]

    for kind, records in components.items():
        if any(name in record.data_options for record in records):
            continue

        subject = f"the {kind} {records[0].name}"
        if any(name in record.assumed for record in records):
            if not option.is_harmless:
                message = f"{subject} does not declare whether it supports {option.setting}, and may ignore that"
                yield Conflict("warning", "option.undeclared", name, f"{message}; list {name!r} in its data_options")
        elif option.is_harmless:
            yield Conflict(
                "warning", "option.unused", name, f"{subject} does not use {option.setting}; {option.remedy}"
            )
        else:
            message = f"{subject} does not support {option.setting}; {option.remedy}"
            yield Conflict("error", "option.unsupported", name, message)


def _check_missing_loader(required: Sequence[Requirements]) -> Iterator[Conflict]:
    """Report an algorithm that must open data which only the user's own code can read."""
    for requirements in required:
        if requirements.opens_data:
            message = (
                f"{requirements.name} {requirements.opens_data}, but only your own code can read this data; pass loader="
                " to hs.data.local, or bind a 'loader:' or 'folder:' source"
            )
            yield Conflict("error", "data.no_loader", "protocol", message)


def explain_array_need(required: Requirements, offered: Capabilities) -> str:
    """Return why an algorithm cannot run on lazy data with this learner, as a predicate; empty if it can."""
    if required.needs_arrays:
        return required.needs_arrays

    emulated = [feature.value for feature in list_emulated_features(required, offered)]
    return f"provides {' and '.join(emulated)} in the learner's place" if emulated else ""


def _check_lazy_data(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report a learner or protocol that needs arrays, for data that is read lazily."""
    if offered.lazy_data == "unsupported":
        if offered.limited_by:
            subject = f"the learner {offered.name} with {offered.limited_by}"
            remedy = "remove that setting"
        else:
            subject = f"the learner {offered.name}"
            remedy = "use Torch, TorchLoop or a script"
        message = f"{subject} needs arrays, but the data is read lazily; {remedy}, or {_LOAD_ARRAYS}"
        yield Conflict("error", "data.lazy", "learner", message)

    for requirements in required:
        reason = explain_array_need(requirements, offered)
        if reason:
            message = (
                f"{requirements.name} needs arrays, because it {reason}, but the learner"
                f" {offered.name} reads this data lazily; {_LOAD_ARRAYS}"
            )
            yield Conflict("error", "data.lazy", "protocol", message)
