"""Copies of a learner that each differ in one training setting."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from hansa.core.capabilities import get_capabilities
from hansa.core.learner import Learner
from hansa.errors import ConfigError
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.schedules import Exponential

_VALUES_WHEN_UNSET: Final[Mapping[str, Any]] = {"steps": 2, "max_grad_norm": 0.01, "l2": 0.1}
"""Values for the settings whose default, None or 0, does not suggest another."""


class Variant(NamedTuple):
    """A learner in which ``setting``, such as ``"optimizer.momentum"``, was changed to ``value``."""

    setting: str
    value: object
    learner: Learner


def replace_setting(component: Any, setting: str, value: object) -> Any:
    """Return a copy of a dataclass with another value for a field, which may be nested.

    >>> from hansa.testing import LeastSquares
    >>> replace_setting(LeastSquares(), "optimizer.momentum", 0.9).optimizer.momentum
    0.9
    """
    name, _, nested = setting.partition(".")
    if nested:
        value = replace_setting(getattr(component, name), nested, value)
    return dataclasses.replace(component, **{name: value})


def list_variants(learner: Learner) -> list[Variant]:
    """Return the valid variants of the training settings that a learner declares; none unless it is a dataclass."""
    if not dataclasses.is_dataclass(learner):
        return []

    only_sgd = any(field.type in (SGD, "SGD") for field in dataclasses.fields(learner))
    own_settings = {field.name for field in dataclasses.fields(learner)}

    variants = []
    for name in get_capabilities(learner).settings:
        if name not in own_settings:  # a wrapper declares the settings of the learner that it wraps
            continue

        for setting, value in _propose_values(name, getattr(learner, name), only_sgd=only_sgd):
            try:
                variants.append(Variant(setting, value, replace_setting(learner, setting, value)))
            except ConfigError:
                continue  # the learner's other settings exclude this value

    return variants


def _propose_values(name: str, value: object, *, only_sgd: bool) -> Iterator[tuple[str, object]]:
    if isinstance(value, SGD):
        yield f"{name}.learning_rate", value.learning_rate / 2
        yield f"{name}.momentum", value.momentum / 2 or 0.5
        yield f"{name}.weight_decay", value.weight_decay / 2 or 0.1
        yield f"{name}.schedule", Exponential(0.5)
        yield f"{name}.schedule", Exponential(0.5, over="steps")
        if not only_sgd:
            yield name, Adam(0.01)
    elif isinstance(value, bool):
        yield name, not value
    elif isinstance(value, int) and value:
        yield name, value + 1
    elif isinstance(value, float) and value:
        yield name, value / 2
    elif name in _VALUES_WHEN_UNSET:
        yield name, _VALUES_WHEN_UNSET[name]
