"""Which training settings apply if both the algorithm and the learner have a value, and the warnings about the others.

For ``epochs``, ``steps`` and ``batch_size``, the order of precedence is:

1. the algorithm's ``Requirements.overrides``;
2. a value that the user chose on the learner;
3. the algorithm's ``Requirements.defaults``;
4. the learner's own default.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.records import FULL_BATCH, Capabilities, Requirements


class Override(NamedTuple):
    """A setting of the learner that an algorithm replaces with ``value``, or leaves unused if ``value`` is None."""

    algorithm: str
    value: object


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


def compare_settings(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report each setting that the user chose and the algorithm overrides."""
    overrides = list_overridden_settings(required, offered)
    replaced = {name: override.value for name, override in overrides.items() if override.value is not None}
    replacements = ", ".join(f"{name} = {value}" for name, value in replaced.items())

    # One step on the full batch is one epoch, so a user who asked for one epoch gets it.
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


def check_restated_settings(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report each default of the algorithm that the user wrote out, and that yields to another value of the learner's."""
    overrides = list_overridden_settings(required, offered)
    for requirements in required:
        for name, value in requirements.restated.items():
            applied = _get_competing_setting(name, offered)
            learner_value = offered.get_setting(applied)
            learner_agrees = applied == name and learner_value == value
            if name in overrides or learner_value is None or learner_agrees:
                continue

            message = (
                f"{required[0].name} has {name} = {value} by default, so that value counts as not set, and the learner's"
                f" {applied} = {learner_value} applies; change {applied} on the learner instead"
            )
            yield Conflict("warning", "setting.yields", f"learner.{applied}", message)


def _get_competing_setting(name: str, offered: Capabilities) -> str:
    """Return the learner's setting that applies if the algorithm does not set ``name``."""
    if name == "batch_size":
        return name

    # The length of training is given by the learner's steps if it has any, and otherwise by its epochs.
    return "epochs" if offered.get_setting("steps") is None else "steps"
