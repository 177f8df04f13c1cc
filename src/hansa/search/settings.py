"""The table ``[search]`` of a plan."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.errors import ConfigError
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
        epsilon: the privacy budget of the whole search; required if the plan has a privacy budget, and optional with
            ``label_epsilon``.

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

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.trials < 1:
            raise ConfigError(f"[search] trials must be at least 1, not {self.trials}")

        validation.count("[search] parallel", self.parallel)
        if not self.space:
            raise ConfigError("[search] space is empty; add at least one setting")

        read(self.space)
