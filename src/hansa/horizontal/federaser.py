"""FedEraser: approximate client-level unlearning, at a fraction of the cost of retraining.

Source: Liu, Ma, Yang, Wang and Liu, "FedEraser: Enabling Efficient Client-Level Data Removal from Federated Learning
Models", IWQoS 2021, arXiv:2012.13891.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    Mean,
    Params,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    apply_mean_update,
    validation,
)

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")

_NORMS: Final = "lengths"


@final
@dataclass(frozen=True, kw_only=True)
class FedEraser(Synchronous):
    """FedEraser: FedAvg whose clients record their update norms, so that a calibration run can unlearn a client.

    The calibration run takes the original run as its input ``history`` and has the same settings except ``epochs``. In
    each round a client trains briefly and rescales its update to the norm it had in that round of the original run:
    ``d <- ||d_old|| * d / ||d||``.

    *Guarantees*: without an input this is FedAvg. With one, the same training and no client removed, it reproduces the
    original run. No update of a removed client is used, but the other clients' norms derive from models that it
    influenced, so only retraining from scratch is exact unlearning.

    *Differences from the paper*: in the paper the server stores all updates. Here each client stores the norms of its own,
    so secure aggregation applies. Every round is calibrated, whereas the paper retains rounds only at an interval. As in
    the paper, clients are weighted by their numbers of examples.

    >>> FedEraser(rounds=20, cohort=5, epochs=1).epochs
    1

    Args:
        epochs: local epochs per calibration round; None uses the learner's value.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    epochs: int | None = None

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        if self.epochs is not None:
            validation.count("FedEraser.epochs", self.epochs)

    def requirements(self) -> Requirements:
        if self.epochs is None:
            return Requirements()
        return Requirements(features={Feature.EPOCHS}, overrides={"epochs": self.epochs})

    def algorithm(self, learner: Learner) -> Algorithm:
        def work(local: ClientRound) -> LocalWork:
            return LocalWork(round=local.round, epochs=self.epochs)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            trained = local.params.layout.trained
            norms = local.client_state.get(_NORMS, np.zeros(0))
            norm = update.delta.norm(trained)
            if local.round <= len(norms):  # the original run recorded this round, so this is the calibration run
                factor = float(norms[local.round - 1]) / norm if norm else 1.0
                return Update(update.delta.scaled(factor, trained), update.weight, update.scalars), local.client_state

            # Rounds in which the client was not sampled get the norm 0.
            missed = np.zeros(local.round - 1 - len(norms))
            return update, {**local.client_state, _NORMS: np.concatenate([norms, missed, [norm]])}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            return apply_mean_update(params, mean), slots

        return Algorithm(step, work=work, report=report, commit_on_ack=True)
