"""Helpers for algorithms that run their own local steps on raw gradients instead of calling the learner's ``fit``."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsGradients, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.algorithm import Slots


def require_gradients(learner: Learner, algorithm: str) -> None:
    """Check that a learner exposes gradients.

    Raises:
        PlanError: it does not, or it uses DP-SGD.
    """
    if not isinstance(learner, SupportsGradients) or uses_dp_sgd(learner):
        raise PlanError(
            [f"{algorithm} needs gradients, which {type(learner).__name__} does not return with these settings"]
        )


def forbid_running_statistics(algorithm: str) -> Callable[[Params], Slots]:
    """Return an ``Algorithm.init_server_state`` hook that creates no state and rejects a model with running statistics.

    Gradient steps do not update running statistics, which would keep their initial values.
    """

    def slots(params: Params) -> Slots:
        if params.layout.buffers:
            raise ConfigError(
                f"{algorithm} cannot train a model with running statistics, such as batch normalization;"
                " use group or layer normalization"
            )
        return {}

    return slots


def iter_minibatches(data: Examples, epochs: int, size: int, rng: Key) -> Iterator[Examples]:
    """Yield minibatches for local training, in the order that a learner would use with the same key."""
    data = data.drop_zero_weights()  # a minibatch of such rows has no gradient
    for epoch in range(epochs):
        order = rng.permutation(len(data), epoch)
        for start in range(0, len(data), size):
            yield data.subset(order[start : start + size])
