"""The options that a component could ignore, and the check that none is ignored silently.

A protocol or learner lists the options that it honours, or that cannot affect its result, in an attribute
``supported_options``. A built-in component supports no other option, so a new entry of :data:`OPTIONS` is rejected until
each component declares it. A class of another package is checked only if it has a declaration of its own.

Options that a source applies while reading, such as ``categories`` or ``standardize``, need no entry. Stages see updates
rather than data; the pipeline's types and :meth:`~hansa.core.protocol.Aggregation.check` constrain them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, final

from hansa.errors import ConfigError, nearest


@final
@dataclass(frozen=True)
class Option:
    """A source option or plan setting that takes effect only if the components support it.

    Args:
        setting: how the user wrote it.
        remedy: what to do if a component does not support it.
        needs_learner: whether the learner must support it as well as the protocol.
        is_harmless: whether the result is correct without it, so that a warning suffices.
    """

    setting: str
    remedy: str
    needs_learner: bool = False
    is_harmless: bool = False


OPTIONS: Final[Mapping[str, Option]] = {
    # A learner declares sample weights by implementing hansa.core.learner.SupportsSampleWeights.
    "weight": Option("sample weights (weight= or exposure=)", "remove the option, and list its column in drop="),
    "missing": Option(
        "missing values (missing=keep)", "load the data with missing=mean or missing=drop, or use boosted trees", True
    ),
    "event": Option(
        "censored times (event=)", "use boosted_trees with loss = 'cox', or the query cox, or remove event=", True
    ),
    "split_by": Option(
        "split_by=",
        "a vertical protocol holds out a random part of the intersection. Remove split_by=, or train with test = 0 and"
        " score a table of the held-out rows with joint_prediction",
    ),
    "test": Option("a predefined test set", "its metrics come from the parties' own test rows", is_harmless=True),
    "public": Option("[simulation] public", "only distillation reads public data", is_harmless=True),
    "server": Option("[simulation] server", "only retrain = true reads the server's examples", is_harmless=True),
    "inputs.model": Option("[inputs] model", "it has no warm start, so remove the input"),
    "inputs.layers": Option("[inputs] layers", "it has no warm start, so remove the input"),
    "inputs.columns": Option("[inputs] columns", "remove the input, and exclude columns with drop= in the source"),
    "inputs.history": Option("[inputs] history", "only federaser reads it", is_harmless=True),
    "inputs.alignment": Option("[inputs] alignment", "remove the input", is_harmless=True),
    "inputs.ids": Option("[inputs] ids", "remove the input", is_harmless=True),
}

TRAINING_OPTIONS: Final = ("weight", "missing", "event", "split_by", "inputs.model", "inputs.layers")
"""The options of a protocol that passes each party's examples to the learner, and starts from ``get_initial_model``."""
ALIGNMENT_OPTIONS: Final = ("missing", "inputs.alignment", "inputs.ids", "inputs.columns")
"""The options that :func:`hansa.vertical.common_rows` applies or checks for a vertical protocol."""
_BASE_PACKAGES: Final = ("hansa.", "abc", "typing")


def supports_option(component: object, name: str) -> bool:
    """Return whether a protocol or learner supports an option of :data:`OPTIONS`."""
    # A class of another package that declares nothing is trusted to support everything.
    classes = type(component).__mro__[:-1]  # without object
    external = [kind for kind in classes if not kind.__module__.startswith(_BASE_PACKAGES)]
    if external and not any("supported_options" in vars(kind) for kind in external):
        return True
    return name in getattr(component, "supported_options", ())


def check_options(protocol: object, learner: object | None, names: Iterable[str]) -> list[str]:
    """Check that a protocol and its learner support the options in use; return a warning for each harmless exception.

    Raises:
        ConfigError: a component would ignore an option that changes the result. The error names both.
    """
    warnings = []
    for name in sorted(names):
        option = OPTIONS[name]
        components = {"protocol": protocol, "learner": learner if option.needs_learner else None}
        for kind, component in components.items():
            if component is None or supports_option(component, name):
                continue
            subject = f"the {kind} {type(component).__name__}"
            if not option.is_harmless:
                raise ConfigError(f"{subject} does not support {option.setting}; {option.remedy}")
            warnings.append(f"{subject} does not use {option.setting}; {option.remedy}")

    return warnings


def check_input_names(protocol: object, names: Collection[str]) -> list[str]:
    """Apply :func:`check_options` to a plan's inputs. An input that nothing reads still counts as an ancestor."""
    known = [name.removeprefix("inputs.") for name in OPTIONS if name.startswith("inputs.")]
    warnings = check_options(protocol, None, [f"inputs.{name}" for name in names if name in known])

    for name in names:
        if name not in known and not supports_option(protocol, f"inputs.{name}"):
            warnings.append(
                f"the protocol {type(protocol).__name__} does not use [inputs] {name}; {nearest(name, known)}"
            )
    return warnings
