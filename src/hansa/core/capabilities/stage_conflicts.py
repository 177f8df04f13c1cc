"""Conflicts between an algorithm and the aggregation's stages: over the clients' weights, and over changes to their updates.

None of these conflicts is an error, because a stored run may have such a plan, and its folder must open.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.records import Requirements
from hansa.core.capabilities.updates import UpdateTracking
from hansa.core.capabilities.weights import ClientWeights, WeightHandling

_WEIGHT_PHRASES: Final = {
    "examples": "by their number of examples",
    "uniform": "equally",
    "own": "by the algorithm's own weights",
}


def get_client_weights(required: Sequence[Requirements]) -> ClientWeights | None:
    """Return the weights that the algorithm declares, or None if the protocol averages no updates."""
    return next((record.weights for record in required if record.weights is not None), None)


def _find_deciding_stage(required: Sequence[Requirements]) -> tuple[str, WeightHandling] | None:
    """Return the name and the record of the stage that determines the weights, or None if no stage declares any."""
    stages = [(record.name, record.weight_handling) for record in required if record.weight_handling is not None]

    def get_precedence(stage: tuple[str, WeightHandling]) -> tuple[bool, bool, bool]:
        # Listed weights replace any others. Of two stages that level the weights, the user must hear of the one
        # that they cannot configure otherwise.
        _, handling = stage
        return handling.applies == "listed", handling.applies == "uniform", not handling.remedy

    return max(stages, key=get_precedence, default=None)


def describe_effective_weights(required: Sequence[Requirements]) -> str:
    """Return how the clients are weighted in the end; empty if the protocol or the aggregation does not declare it."""
    weights = get_client_weights(required)
    deciding_stage = _find_deciding_stage(required)
    if weights is None or deciding_stage is None:
        return ""

    stage, handling = deciding_stage
    if handling.applies == "listed":
        text = f"as listed in {stage}"
    elif handling.applies == "uniform" and weights.basis != "uniform":
        text = f"equally (set by {stage})"
    elif handling.cap is not None and weights.basis != "uniform":
        text = f"{_WEIGHT_PHRASES[weights.basis]}, up to {handling.cap:g}"
    else:
        text = _WEIGHT_PHRASES[weights.basis]

    if weights.scaled_by:
        text += f", and then by {weights.scaled_by}"
    return text


def compare_weights(required: Sequence[Requirements]) -> Iterator[Conflict]:
    """Report a stage that weights the clients differently from the algorithm."""
    weights = get_client_weights(required)
    deciding_stage = _find_deciding_stage(required)
    if weights is None or deciding_stage is None:
        return

    stage, handling = deciding_stage
    intention = f"{required[0].name} weights clients {_WEIGHT_PHRASES[weights.basis]}"

    if handling.applies == "reported":
        if handling.is_chosen and weights.basis == "uniform":
            message = f"weights = 'examples' of {stage} has no effect, because {required[0].name} ignores example counts; remove it"
            yield Conflict("warning", "weights.unused", "aggregation", message)
        return

    if handling.applies == "uniform" and weights.basis == "uniform":
        return

    outcome = "equal weights" if handling.applies == "uniform" else "the weights that it lists"
    problem = f"{intention}, but {stage} gives them {outcome}"
    if handling.reason:
        problem += f", because {handling.reason}"

    if weights.origin != "default":
        remedy = handling.remedy or f"remove {stage}, or choose an algorithm or setting with equal weights"
        yield Conflict("warning", "weights.overridden", "aggregation", f"{problem}; {remedy}")
    elif not handling.is_chosen:
        remedy = f". To keep the algorithm's weights, {handling.remedy}" if handling.remedy else ""
        yield Conflict("note", "weights.replaced", "aggregation", f"{problem}{remedy}")


def get_update_tracking(required: Sequence[Requirements]) -> UpdateTracking | None:
    """Return how the algorithm's client state follows the updates, or None if it does not."""
    return next((record.update_tracking for record in required if record.update_tracking is not None), None)


def compare_update_handling(required: Sequence[Requirements]) -> Iterator[Conflict]:
    """Report each stage whose effect on the updates the algorithm's client state cannot follow."""
    tracking = get_update_tracking(required)
    if tracking is None:
        return

    algorithm = required[0].name
    is_tracked = True  # up to the first stage whose effect is unknown
    for stage in required:
        handling = stage.update_handling
        if handling.effect == "unknown":
            is_tracked = False
            message = (
                f"{algorithm} derives each client's state from its update, but {stage.name} {handling.reason}, which"
                " that state cannot follow. The model may settle far from the optimum, or diverge; use an algorithm"
                f" without client state, such as FedAvg or FedProx, or remove {stage.name}"
            )
            yield Conflict("warning", "state.inconsistent", "aggregation", message)
        elif handling.effect == "delayed" and tracking.replaces_error_feedback and is_tracked:
            message = (
                f"{stage.name} runs without error feedback, because {algorithm}'s client state already makes up for"
                " what was not sent"
            )
            yield Conflict("note", "compression.feedback_replaced", "aggregation", message)
