"""FedLC: logit calibration against label distribution skew.

Source: Zhang, Li, Li, Xu, Wu, Ding and Wu, "Federated Learning with Label Distribution Skew via Logits Calibration",
ICML 2022.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Requirements,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    count_labels,
    count_logits,
    fedavg_step,
    to_output_offsets,
    validation,
)
from hansa.errors import PlanError
from hansa.learners.metrics import of_numbers

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(ThreatStatement("Label counts never leave a client.", when=lambda run: not run.runs_submitted_code),),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedLC(Synchronous):
    """FedLC: a client with ``n_y`` examples of class ``y`` lowers that logit by ``tau * n_y ** -0.25`` in its training loss.

    Classes that a client lacks drop out of its loss, so a client with a single class learns nothing. The model that is
    sent and evaluated has uncalibrated logits.

    *Differences from the paper*: the softmax keeps the true class in its denominator, as the usual cross-entropy does; the
    paper's formula leaves it out. Clients are weighted by their numbers of examples, as in FedAvg, on which the paper builds.

    >>> FedLC(rounds=50, cohort=10).tau
    1.0

    Args:
        tau: the calibration strength, at least 0; 0 only masks the missing classes.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner is no classifier, or cannot add offsets to its logits.
    """

    tau: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("FedLC.tau", self.tau)

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:
        Synchronous.check(self, learner, metrics, tested)
        if of_numbers(metrics):
            raise PlanError([f"FedLC needs a classifier, but {type(learner).__name__} predicts numbers; use FedAvg"])

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.LOGIT_OFFSETS}, opens_data="counts each party's labels", prefers_arrays=True
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        def work(local: ClientRound) -> LocalWork:
            if not len(local.data):
                return LocalWork(round=local.round)

            logits = count_logits(learner, local.params, local.data)
            counts = count_labels(local.data, classes=max(logits, 2))
            margins = np.where(counts, self.tau * np.maximum(counts, 1) ** -0.25, np.inf)
            return LocalWork(round=local.round, logit_offsets=to_output_offsets(-margins, logits))

        return Algorithm(fedavg_step, work=work)
