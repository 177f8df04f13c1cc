"""The three methods that every learner has."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, TypeAlias, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.learner.work import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.update import Update

Metrics: TypeAlias = Mapping[str, float]
"""Values by the name of their metric, such as ``{"loss": 0.3}``."""


@runtime_checkable
class Learner(Protocol):
    """The adapter for one ML library: three pure methods."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters for examples with the shapes and dtypes of ``example``."""
        ...

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train from ``params`` on ``data``; ``scalars`` holds at least ``loss`` and ``steps``."""
        ...

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the mean of each metric over ``data``: always ``loss``, and others depending on the task.

        For :class:`~hansa.core.examples.LocalData`, ``examples`` is the number of examples behind the means.
        """
        ...
