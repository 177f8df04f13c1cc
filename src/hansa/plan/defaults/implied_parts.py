"""The parts and settings that a plan may leave out, because they have only one sensible value."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, final

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.introspection import get_field_values
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.protocol import Aggregation, Protocol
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
    """Return ``mean()``. It comes from the registry, because stages are in a higher layer than plans."""
    aggregation: Aggregation[Any, Any] = registry.find("stages", "mean")()
    return aggregation


def add_implied_clip(protocol: object, parts: Sequence[Any], is_standardized: bool = False) -> list[Any]:
    """Return the stages, with the ``clip`` that a secure sum of histograms or counts does not need to state.

    A secure sum takes its fixed-point scale from the clip norm. Exact sums are encoded to fit any norm, so it has no effect on
    them. It does set the sensitivity of a noise stage, so a longer pipeline must state it.

    The updates of a model whose features and target are standardized have a norm near 1. They get a clip norm far above that,
    at which 32 bits still resolve 1e-6 for twenty parties.
    """
    is_bare_secure_sum = len(parts) == 1 and isinstance(parts[0], Aggregation) and parts[0].is_secure
    if is_bare_secure_sum and isinstance(protocol, Protocol) and protocol.sums:
        return [registry.find("stages", "clip")(1.0), *parts]
    if is_bare_secure_sum and is_standardized:
        settings = get_field_values(parts[0])
        reports = settings.get("weights") == "examples" and settings.get("max_weight") is None
        return [registry.find("stages", "clip")(100.0, reports_clipping=reports), *parts]
    return list(parts)
