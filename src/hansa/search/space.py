"""The hyperparameter search space."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, final

from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Range:
    """A closed numeric interval; integer-valued if both bounds are integers.

    >>> Range(0.001, 1.0, log=True)
    Range(low=0.001, high=1.0, log=True)

    Args:
        low, high: the inclusive bounds.
        log: whether to sample on a log scale.

    Raises:
        ConfigError: the bounds do not form a valid interval.
    """

    low: float
    high: float
    log: bool = False

    def __post_init__(self) -> None:
        if not all(isinstance(bound, int | float) and math.isfinite(bound) for bound in (self.low, self.high)):
            raise ConfigError(f"the bounds of a range must be finite numbers, not {self.low!r} and {self.high!r}")
        if not self.low < self.high or (self.log and self.low <= 0):
            log_condition = ", both positive for log = true" if self.log else ""
            raise ConfigError(f"a range needs low < high{log_condition}, not {self.low} and {self.high}")


def read(settings: Mapping[str, Any]) -> dict[str, Range | tuple[Any, ...]]:
    """Parse a search space, in which each setting has a list of choices or a range table.

    >>> read({"protocol.cohort": [5, 10], "learner.optimizer.learning_rate": {"low": 0.01, "high": 1.0, "log": True}})
    {'protocol.cohort': (5, 10), 'learner.optimizer.learning_rate': Range(low=0.01, high=1.0, log=True)}

    Raises:
        ConfigError: a setting has neither.
    """
    return {name: _parse_values(name, spec) for name, spec in settings.items()}


def _parse_values(name: str, spec: Any) -> Range | tuple[Any, ...]:
    """Return the range or the choices of one setting."""
    if isinstance(spec, Range):
        return spec
    if isinstance(spec, Mapping) and {"low", "high"} <= spec.keys() <= {"low", "high", "log"}:
        return Range(**spec)

    is_list = isinstance(spec, Sequence) and not isinstance(spec, str) and len(spec) > 0
    if is_list and all(isinstance(value, int | float | Sequence | Mapping) for value in spec):  # TOML has dates too
        return tuple(spec)
    raise ConfigError(f"space: {name} needs a list of values, or {{ low = 0.001, high = 1.0, log = true }}")
