"""The interfaces of learners that train many parties in one call, and helpers that implement them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.learner.interface import Learner, Metrics
from hansa.core.learner.work import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, stacked
from hansa.core.update import Update
from hansa.errors import ConfigError


@runtime_checkable
class SupportsBatchFit(Protocol):
    """A trainer of many parties in one call: a :class:`BatchLearner`, or an algorithm's own trainer.

    *Invariant*: as for :class:`BatchLearner`.
    """

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party, as :meth:`Learner.fit` does."""
        ...

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        """Train each party, starting from the same model."""
        ...

    def clients_per_batch(self, params: Params) -> int:
        """Return how many parties to train in one call, from the model's size alone."""
        ...


@runtime_checkable
class BatchLearner(Learner, Protocol):
    """A learner that can train many parties in one call.

    *Invariant*: ``fit_many(p, datas, works, rngs)[i]`` equals ``fit(p, datas[i], works[i], rngs[i])`` within the
    learner's stated tolerance, whatever else is in the batch. The same batch gives bit-identical results. If each party
    has its own model, read ``p[i]`` for ``p``.
    """

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party from a shared model or its own. The updates may be rows of one lazily computed batch."""
        ...

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as ``evaluate`` does."""
        ...

    def clients_per_batch(self, params: Params) -> int:
        """Return how many parties to train in one call, from the model's size alone."""
        ...


def get_initial_values(params: Params | Sequence[Params]) -> tuple[Params, Array]:
    """Return a model with the shared layout, and the parties' initial values.

    The values have shape (size,) if all parties share one model, and (parties, size) otherwise.

    Raises:
        ConfigError: the parties' models differ in layout.
    """
    if isinstance(params, Params):
        return params, params.flat
    if any(model.layout != params[0].layout for model in params):
        raise ConfigError(
            "the parties' models differ in layout, so they cannot be trained in one batch; train each alone"
        )

    return params[0], stacked([model.flat for model in params])


def fit_sequentially(
    fit: Callable[[Params, Examples, LocalWork, Key], Update],
    params: Params | Sequence[Params],
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
) -> list[Update]:
    """Implement ``fit_many`` by calling ``fit`` once per party, for libraries that train one model at a time."""
    models = [params] * len(datas) if isinstance(params, Params) else params
    return [fit(*arguments) for arguments in zip(models, datas, works, rngs, strict=True)]
