"""The parts of a plan that names no learner or no aggregation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.core.update import Update
from hansa.errors import ConfigError

_NO_LEARNER: Final = "this plan has no learner, because its protocol uses none"


@final
@dataclass(frozen=True)
class NoLearner:
    """The placeholder learner for protocols that train nothing, such as private set intersection."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)


def make_plain_mean() -> Aggregation[Any, Any]:
    """Return the default aggregation. It comes from the registry, because stages are in a higher layer than plans."""
    aggregation: Aggregation[Any, Any] = registry.find("stages", "mean")()
    return aggregation
