"""Conflicts over what a learner can do: the features that an algorithm requests, DP-SGD and local tensors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hansa.core.capabilities.features import Feature
from hansa.core.capabilities.finding import Conflict, Severity
from hansa.core.capabilities.records import Capabilities, Requirements


def compare_features(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report the features that the learner lacks, and those that it is only assumed to have."""
    if not required.features:
        return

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

        # The limits of DP-SGD protect its guarantee, so they hold for inherited needs too.
        is_only_inherited = all(feature in required.assumed for feature in undeclared)
        severity: Severity = "warning" if is_only_inherited and not offered.uses_dp_sgd else "error"
        yield Conflict(severity, "feature.unsupported", "learner", message)

    if assumed:
        message = (
            f"{required.name} needs {' and '.join(assumed)}, but the learner {offered.name} does not declare what it"
            " supports, and may ignore that; give it a method capabilities() that lists its features"
        )
        yield Conflict("warning", "feature.undeclared", "learner", message)


def report_fallbacks(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report the features for which the learner departs from one of its settings."""
    if not offered.fallbacks:
        return

    for feature in Feature:
        if feature in required.features and feature in offered.fallbacks:
            message = f"{required.name} needs {feature.value}, for which the learner {offered.name} {offered.fallbacks[feature]}"
            yield Conflict("warning", "feature.fallback", "learner", message)


def list_emulated_features(required: Requirements, offered: Capabilities) -> list[Feature]:
    """Return the required features that the engine has to provide in the learner's place."""
    return [feature for feature in offered.emulated if feature in required.features]


def check_emulation(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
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


def check_predict(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report what a protocol leaves out because the learner does not predict."""
    if required.without_predict and not offered.predicts:
        message = (
            f"{required.name} {required.without_predict}, because the learner {offered.name} has no method predict; add that"
            " method, or remove the setting"
        )
        yield Conflict("warning", "predict.missing", "learner", message)


def check_dp_sgd(required: Requirements, offered: Capabilities) -> Iterator[Conflict]:
    """Report an algorithm that would release something about the training data without noise."""
    if required.rejects_dp_sgd and offered.uses_dp_sgd:
        message = (
            f"{required.name} {required.rejects_dp_sgd}, which DP-SGD does not cover; use FedAvg, or remove 'dp_sgd'"
        )
        yield Conflict("error", "dp_sgd.unsupported", "learner.dp_sgd", message)


def check_local_tensors(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report local tensors under a protocol whose clients would not store them."""
    if offered.has_local_tensors and not any(requirements.allows_local_tensors for requirements in required):
        message = (
            f"{required[0].name} cannot keep tensors local; remove 'local' from the learner's roles, or use a"
            " synchronous algorithm such as fedavg"
        )
        yield Conflict("error", "roles.unsupported", "learner.roles", message)
