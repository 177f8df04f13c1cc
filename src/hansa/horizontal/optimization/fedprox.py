"""FedProx: FedAvg with a proximal term that keeps local models close to the global model.

Source: Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, "Federated Optimization in Heterogeneous Networks", MLSys 2020.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, final

from hansa.algorithms import (
    Algorithm,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Quorum,
    Requirements,
    Synchronous,
    ThreatModel,
    fedavg_step,
    validation,
)
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@final
@dataclass(frozen=True, kw_only=True)
class FedProx(Synchronous):
    """FedProx: each client minimizes ``F_k(w) + mu / 2 * ||w - w_t||^2``, starting from the global model ``w_t``.

    The server averages the local models. The learner's number of epochs determines the paper's inexactness.

    *Differences from the paper*: clients are sampled uniformly and weighted by their numbers of examples, as in the paper's
    experiments. Its Algorithm 2 samples them by size and weights them equally, which is
    :class:`~hansa.horizontal.engine.sampling.Weighted` with ``mean("uniform")``. A client that misses the deadline is left
    out, whereas the paper aggregates a straggler's partial work.

    >>> FedProx(rounds=50, cohort=10, mu=0.1).mu
    0.1

    Args:
        mu: the proximal coefficient, at least 0; 0 is FedAvg.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner's learning rate is too high for ``mu``.
    """

    quorum: Quorum = 0.66
    mu: float = field(default=0.01, metadata={"once required": True})

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("FedProx.mu", self.mu)

    def requirements(self) -> Requirements:
        return Requirements(features={Feature.PROXIMAL_TERM} if self.mu else (), proximal_terms={"mu": self.mu})

    def algorithm(self, learner: Learner) -> Algorithm:
        term = objectives.proximal(self.mu)

        def work(local: ClientRound) -> LocalWork:
            return term.work(round=local.round)

        return Algorithm(fedavg_step, work=work)
