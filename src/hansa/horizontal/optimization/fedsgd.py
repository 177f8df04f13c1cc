"""Federated SGD (FedSGD): one full-batch gradient step per round.

Source: McMahan, Moore, Ramage, Hampson and Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
Decentralized Data", AISTATS 2017 (FederatedSGD, the baseline).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

from hansa.core.learner import Learner, LocalWork
from hansa.core.params import Params
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.core.update import Mean
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Slots, moved
from hansa.horizontal.engine.server import Synchronous
from hansa.horizontal.engine.sgd_settings import require_sgd
from hansa.learners.capabilities import require_work

THREAT_MODEL: Final = ThreatModel(
    "A single full-batch step reveals a client's exact gradient, from which examples are easier to reconstruct than"
    " from a multi-step update.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedSGD(Synchronous):
    """FedSGD: each sampled client takes one full-batch gradient step, and the server averages the results.

    With the aggregation ``mean()``, the step is ``w <- w - lr * sum(n_k / n * grad F_k(w))``, using the learner's
    learning rate and its per-round schedule. The learner's batch size and epochs are ignored.

    >>> FedSGD(rounds=100, cohort=10).rounds
    100

    The arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the optimizer is not SGD, so its step is not proportional to the gradient.
    """

    def algorithm(self, learner: Learner) -> Algorithm:
        require_sgd(learner, "FedSGD", "its one local step must be the gradient times the learning rate", momentum=True)
        require_work(learner, "FedSGD", steps=True, full_batch=True)
        return Algorithm(_step, work=_work)


def _work(local: ClientRound) -> LocalWork:
    return LocalWork(round=local.round, steps=1, full_batch=True)


def _step(
    params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
) -> tuple[Array, Slots]:
    return moved(params, mean), slots
