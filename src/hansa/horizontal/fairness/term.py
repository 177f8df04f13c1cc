"""TERM: tilted empirical risk minimization, with clients as the groups.

Source: Li, Beirami, Sanjabi and Smith, "Tilted Empirical Risk Minimization", ICLR 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from hansa.algorithms import (
    Algorithm,
    ClientWeights,
    Feature,
    Learner,
    Requirements,
    Synchronous,
    ThreatModel,
    validation,
)
from hansa.horizontal.fairness.tilted_average import make_tilted_average

THREAT_MODEL: Final = ThreatModel(
    "In addition, a client's ``tilt`` reveals its loss. Clipping does not bound one client's influence on the model,"
    " because the step is divided by the clients' mean ``tilt``. With a large tilt the worst client's update dominates"
    " the sum, so secure aggregation no longer hides it.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class TERM(Synchronous):
    """TERM: minimize the tilted loss ``log(mean(exp(tilt * F_i))) / tilt`` over the clients' training losses ``F_i``.

    The step is FedAvg's with each aggregation weight multiplied by ``exp(tilt * F_i)``, where ``F_i`` is taken at the
    global model. A large tilt follows only the worst client. Clipping applies to the weighted update.

    *Differences from the paper*: the tilt weights whole local updates and is normalized over the round's cohort, whereas
    the paper's solvers weight gradients. Before the tilt, clients are weighted by their numbers of examples, as the groups
    of the paper's hierarchical objective are; ``mean("uniform")`` makes them equal.

    >>> TERM(rounds=50, cohort=10, tilt=2.0).tilt
    2.0

    Args:
        tilt: the paper's t. Positive values promote fairness, negative values suppress outliers, and 0 is FedAvg.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner uses DP-SGD, which would not cover the reported losses.
    """

    tilt: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.real("TERM.tilt", self.tilt)

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.TRAINING_LOSS},
            rejects_dp_sgd="uses each client's loss without noise",
            weights=ClientWeights("examples", scaled_by="exp(tilt * loss)"),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        return make_tilted_average(lambda local: self.tilt * local.losses[0])
