"""Federated averaging (FedAvg).

Source: McMahan, Moore, Ramage, Hampson and Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
Decentralized Data", AISTATS 2017.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, final

from hansa.algorithms import (
    Algorithm,
    Array,
    Learner,
    Mean,
    Params,
    Quorum,
    Slots,
    Synchronous,
    ThreatModel,
    fedavg_step,
    validation,
)

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class FedAvg(Synchronous):
    """FedAvg: each sampled client trains the global model on its local data, and the server averages the results.

    With the aggregation ``mean()``, the server step is ``w <- w + server_learning_rate * sum(n_k / n * (w_k - w))``. At
    a server learning rate of 1 this is the paper's ``w <- sum(n_k / n * w_k)``.

    *Differences from the paper*: none at the default server learning rate. As in the paper, clients are weighted by their
    numbers of examples.

    Args:
        server_learning_rate: the factor on the mean update.
        refit: whether to train again on all rows, for the number of rounds that the first training has kept. The run's
            figures then describe its best model, which is that of the first training. A plan sets it after a split by time.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    quorum: Quorum = 0.66
    server_learning_rate: float = 1.0
    refit: bool = field(default=False, repr=False)

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.positive("FedAvg.server_learning_rate", self.server_learning_rate)

    def algorithm(self, learner: Learner) -> Algorithm:
        rate = self.server_learning_rate

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            return params.flat + params.flat.dtype.type(rate) * mean.delta, slots

        return Algorithm(fedavg_step if rate == 1.0 else step)
