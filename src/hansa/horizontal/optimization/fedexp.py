"""FedExP: an adaptive server step size by extrapolation.

Source: Jhunjhunwala, Wang and Joshi, "FedExP: Speeding Up Federated Averaging via Extrapolation", ICLR 2023.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Learner,
    Mean,
    Params,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    validation,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "In addition, a client's ``square`` reveals the L2 norm of its update. The server step can be up to ``max_server_learning_rate`` times"
    " the clip norm.",
    extends="hansa.horizontal.engine.server",
)

_RATE = "server_learning_rate"


@final
@dataclass(frozen=True, kw_only=True)
class FedExP(Synchronous):
    """FedExP: FedAvg with a server learning rate that grows with the disagreement between client updates.

    With the client updates ``d_i``:

        eta = mean(||d_i||^2) / (2 * (||mean(d_i)||^2 + epsilon)),  clamped to [1, max_server_learning_rate]
        w <- w + eta * mean(d_i)

    It suits overparameterized models, which can fit all clients' data at once. Otherwise ``mean(d_i)`` vanishes near
    convergence while the ``d_i`` do not, and only ``max_server_learning_rate`` bounds ``eta``. The run reports ``eta`` as
    ``server_learning_rate``.

    The long steps make the iterates oscillate. As in the paper, the model that is evaluated and returned is therefore the
    mean of the last two, while clients train from the last one.

    Clients report squared norms before clipping, and the server caps their mean at the squared clip norm. DP aggregation
    stages do not release the norms, so a plan that combines them with FedExP is rejected.

    *Differences from the paper*: the paper has no upper limit on ``eta``. Clients are weighted by their numbers of
    examples, as in the authors' code; the paper's formulas weight them equally, which is ``mean("uniform")``.

    >>> FedExP(rounds=50, cohort=10).max_server_learning_rate
    10.0

    Args:
        epsilon: keeps ``eta`` small when the updates cancel, at least 0.
        max_server_learning_rate: the maximum server learning rate, at least 1; 1 is FedAvg.
        average_iterates: whether the run's model is the mean of the last two iterates, instead of the last. They are never
            averaged if ``max_server_learning_rate`` is 1, or with ``retrain``, whose watermark the mean would weaken.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    epsilon: float = 1e-3
    max_server_learning_rate: float = 10.0
    average_iterates: bool = True

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("FedExP.epsilon", self.epsilon)
        if not self.max_server_learning_rate >= 1:
            raise ConfigError(
                f"FedExP.max_server_learning_rate must be at least 1, not {self.max_server_learning_rate}"
            )

    def algorithm(self, learner: Learner) -> Algorithm:
        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            square = update.delta.norm(local.params.layout.trained) ** 2
            return Update(update.delta, update.weight, {**update.scalars, "square": square}), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            mean_square = mean.scalars["square"]
            if mean.bound is not None:
                mean_square = min(mean_square, mean.bound**2)

            rate = 1.0
            denominator = float(np.linalg.norm(mean.delta[: params.layout.trained])) ** 2 + self.epsilon
            if denominator:
                extrapolation = mean_square / (2 * denominator)
                rate = min(max(1.0, extrapolation), self.max_server_learning_rate)

            return params.flat + params.flat.dtype.type(rate) * mean.delta, {_RATE: np.array([rate])}

        def metrics(slots: Slots) -> dict[str, float]:
            return {_RATE: float(slots[_RATE][0])}

        averages = self.average_iterates and self.max_server_learning_rate > 1 and not self.retrain
        output_model = _average_iterates if averages else None
        return Algorithm(step, report=report, scalars=("square",), metrics=metrics, output_model=output_model)


def _average_iterates(previous: Array, current: Array, round: int) -> Array:
    """Return the mean of two iterates. The initial model is left out, as in the authors' code."""
    return current if round == 1 else (previous + current) / 2
