"""FedLC: logit calibration against label distribution skew.

Source: Zhang, Li, Li, Xu, Wu, Ding and Wu, "Federated Learning with Label Distribution Skew via Logits Calibration",
ICML 2022.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.config import validation
from hansa.core.capabilities import PARTIAL_TRAINING, Requirements, get_capabilities
from hansa.core.learner import Learner, LocalWork
from hansa.core.privacy.threat_model import ThreatModel
from hansa.errors import PlanError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, fedavg_step
from hansa.horizontal.engine.logit_adjustment import find_output_bias, shift_logits, to_output_offsets
from hansa.horizontal.engine.server import Synchronous
from hansa.learners.metrics import of_numbers

THREAT_MODEL: Final = ThreatModel(
    "Label counts never leave a client.",
    extends="hansa.horizontal.engine.server",
)

_MISSING_CLASS_MARGIN: Final = 1e4
"""The margin of a class that a client lacks. Its softmax probability becomes 0, so its logit gets no gradient."""


@final
@dataclass(frozen=True, kw_only=True)
class FedLC(Synchronous):
    """FedLC: a client with ``n_y`` examples of class ``y`` lowers that logit by ``tau * n_y ** -0.25`` while training.

    Classes that a client lacks drop out of its loss, so a client with a single class learns nothing. The model that is
    sent and evaluated has uncalibrated logits.

    >>> FedLC(rounds=50, cohort=10).tau
    1.0

    Args:
        tau: the calibration strength, at least 0; 0 only masks the missing classes.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner cannot start from a model other than the received one, or it uses weight decay, which
            would shrink the margins.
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
        return Requirements(features=PARTIAL_TRAINING, needs_arrays="counts each party's labels")

    def algorithm(self, learner: Learner) -> Algorithm:
        optimizer = get_capabilities(learner).optimizer
        if optimizer is not None and optimizer.weight_decay:
            raise PlanError(["FedLC needs an optimizer with weight_decay = 0: weight decay would shrink its margins"])

        def work(local: ClientRound) -> LocalWork:
            classes, end = find_output_bias(learner, local.params, local.data, "FedLC")
            counts = np.bincount(local.data.y, local.data.normalized_weights(), max(classes, 2))
            margins = np.where(counts, self.tau * np.maximum(counts, 1) ** -0.25, _MISSING_CLASS_MARGIN)

            # Lowering the output biases lowers the logits. The update is taken from this start.
            calibrated = shift_logits(local.params, to_output_offsets(-margins, classes), end=end)
            return LocalWork(local.round, initial_params=calibrated.flat)

        return Algorithm(fedavg_step, work=work)
