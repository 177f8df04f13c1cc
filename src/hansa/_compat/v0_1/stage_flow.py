"""The check of 0.1.0 that a pipeline's stages are in a valid order.

A stage's ``flow`` maps each :data:`Form` of value that it accepts to the form that it returns. Today's stages declare
the same by their type arguments, from which :func:`derive_flow` computes a ``flow``.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, Final, Literal

from hansa._compat.v0_1.renames import Computed
from hansa.errors import ConfigError

Form = Literal["update", "bounded", "noised update", "encoded", "mean", "bounded mean", "bounded sum", "noised"]
FORMS: Final[Mapping[Form, str]] = {
    "update": "one party's update",
    "bounded": "one party's update with a bounded norm",
    "noised update": "one party's update with noise on it",
    "encoded": "one party's compressed update",
    "mean": "an aggregate with no bound on any party's part",
    "bounded mean": "a mean of updates with bounded norms",
    "bounded sum": "a sum of updates with bounded norms that nobody saw singly",
    "noised": "an aggregate with noise on it",
}
"""The description of each form that a value can have in a pipeline."""


def derive_flow(kind: type) -> dict[str, str]:
    """Return the ``flow`` that the type arguments of a stage's class imply."""
    typing = import_module("hansa.core.pipeline_typing")
    update = import_module("hansa.core.update")
    forms = {
        update.Update: "update",
        update.Bounded: "bounded",
        update.Randomized: "noised update",
        update.Mean[update.Update]: "mean",
        update.Mean[update.Bounded]: "bounded mean",
        update.Mean[update.Randomized]: "noised",
        update.Noised: "noised",
    }

    try:
        input_type, output_type = typing._get_stage_types(kind)
    except ConfigError, ValueError:
        raise AttributeError("flow") from None

    # The stage accepts each form whose type matches its input type. The match binds the type variables of its output.
    flow = {}
    for value_type, form in forms.items():
        variables: dict[Any, Any] = {}
        if typing._unify(input_type, value_type, variables):
            result = typing._substitute(output_type, variables)
            if result in forms:
                flow[form] = forms[result]

    return flow


def check_flow(parts: Sequence[Any], names: Sequence[str]) -> None:
    """Follow an update through the stages, and raise ``ConfigError`` at the first that does not accept its form."""
    form: Form = "update"
    predecessor = "the learner"
    for part, name in zip(parts, names, strict=True):
        declared = inspect.getattr_static(part, "flow", None)
        declares_flow = declared is not None and not isinstance(declared, Computed)
        flow = part.flow if declares_flow else derive_flow(type(part))

        if form not in flow:
            takes = " or ".join(FORMS[accepted] for accepted in flow)  # type: ignore[index]
            raise ConfigError(
                f"'{name}' cannot follow {predecessor}: it takes {takes}, but {predecessor} gives {FORMS[form]}; {part.ordering_hint}"
            )

        form = flow[form]  # type: ignore[assignment]
        predecessor = f"'{name}'"
