"""The table ``[search]`` of a plan."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.errors import ConfigError
from hansa.learners.metrics import Metric, describe_guess, direction
from hansa.search.space import read


@final
@dataclass(frozen=True)
class Search:
    """Hyperparameter search settings: a plan's ``[search]`` table.

    Args:
        space: maps a setting, such as ``"learner.optimizer.learning_rate"``, to a list of choices or a table with ``low``,
            ``high`` and ``log``.
        metric: the objective metric.
        trials: the number of trials.
        seed: the sampler's seed.
        prune: whether to stop underperforming trials early, by the median rule.
        parallel: the number of concurrent trials, each in its own process. Concurrent trials do not see each other's
            results, so changing this changes which trials are sampled.
        epsilon: the privacy budget of the whole search; required if the plan has a privacy budget, optional with
            ``label_epsilon``, and otherwise an error.
        mode: ``"max"`` if a larger metric is better, ``"min"`` if a smaller one is; ``"auto"`` takes the direction that the
            metric declares, or else that its name implies.

    Raises:
        ConfigError: a setting is out of its range.
    """

    space: dict[str, Any]
    metric: str = "test_accuracy"
    trials: int = 20
    seed: int = 0
    prune: bool = True
    parallel: int = 1
    epsilon: float | None = None
    mode: Literal["auto", "max", "min"] = field(default="auto", kw_only=True)

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.trials < 1:
            raise ConfigError(f"[search] trials must be at least 1, not {self.trials}")

        validation.count("[search] parallel", self.parallel)
        validation.choice("[search] mode", self.mode, ("auto", "max", "min"))
        if not self.space:
            raise ConfigError("[search] space is empty; add at least one setting")

        read(self.space)

    @property
    def minimizes(self) -> bool:
        """Whether a smaller metric is better. With the mode ``"auto"``, only its name can tell."""
        if self.mode == "auto":
            return direction(self.metric) == "smaller"
        return self.mode == "min"


def resolve_mode(search: Search, known: Mapping[str, Metric]) -> Search:
    """Return the search with a mode of ``"max"`` or ``"min"``, given the metrics that the learner's settings define.

    Raises:
        ConfigError: neither the search nor the metric tells its direction.
    """
    if search.mode != "auto":
        return search

    better = direction(search.metric, known)
    if better is None:
        raise ConfigError(
            f"[search] metric: is a larger {search.metric!r} better, or a smaller? Check its spelling, and set mode to 'max'"
            " or 'min'"
        )

    if guess := describe_guess(search.metric, known):
        warnings.warn(f"[search] metric: {guess}; set mode to 'max' or 'min' to decide", stacklevel=3)
    return replace(search, mode="min" if better == "smaller" else "max")
