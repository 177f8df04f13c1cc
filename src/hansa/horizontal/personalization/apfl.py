"""APFL: adaptive personalized federated learning, by interpolating a local and the global model.

Source: Deng, Kamani and Mahdavi, "Adaptive Personalized Federated Learning", 2020, arXiv:2003.13461.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
    OptimizerConstraint,
    Pass,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    ThreatStatement,
    Update,
    fedavg_step,
    validation,
)

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.horizontal.engine.server",
    statements=(
        ThreatStatement(
            "The local model and the mixing weight never leave their client.",
            when=lambda run: not run.runs_submitted_code,
        ),
    ),
)

_LOCAL_MODEL: Final = "own model"
_ALPHA: Final = "share"
_GRADIENT_STEP: Final = "slope"
_MIN_ALPHA: Final = 0.01
"""The floor of the adaptive mixing weight. At 0 the local model would never be trained again."""


@final
@dataclass(frozen=True, kw_only=True)
class APFL(Synchronous):
    """APFL: each client mixes a local model ``v`` with the global ``w``: ``u = alpha * v + (1 - alpha) * w``.

    The global model is bit-identical to FedAvg's. A local step is ``v <- v - lr * alpha * g(u)``, with ``w`` fixed at
    the received model. ``Run.personal`` returns a client's ``u``. Each client trains twice per round.

    *Differences from the paper*: the global model weights clients by their numbers of examples, so that it is FedAvg's. The
    paper weights them equally, which is ``mean("uniform")``. In the paper ``w``, ``v`` and ``alpha`` all move in every
    local step. Here ``v`` trains in a pass of its own against the received ``w``, and an adaptive ``alpha`` moves once per
    round and stays at or above 0.01. That pass trains ``u`` at ``alpha^2`` times the learning rate, which is the step above
    for SGD without weight decay.

    >>> APFL(rounds=50, cohort=10).alpha
    0.5

    Args:
        alpha: the mixing weight, in (0, 1]; 1 is purely local training.
        adaptive: whether each client learns its mixing weight, starting from ``alpha``. It takes one gradient step per
            round, ``alpha <- alpha - lr * <v - w, g(u)>``, at the cost of one extra training step.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization, or ``adaptive`` is set and the optimizer is not SGD.
    """

    alpha: float = 0.5
    adaptive: bool = False

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.in_unit("APFL.alpha", self.alpha, zero=False)

    def requirements(self) -> Requirements:
        features = {Feature.INITIAL_PARAMS, Feature.LR_SCALE}
        if not self.adaptive:
            return Requirements(features=features)

        constraint = OptimizerConstraint(
            reason="it learns the mixing weight from steps that must be proportional to the gradient",
            allows_momentum=True,
            schedule_units=("rounds", "epochs", "steps"),
        )
        return Requirements(features=features | {Feature.STEPS}, optimizer=constraint, name="APFL with adaptive")

    def algorithm(self, learner: Learner) -> Algorithm:
        def get_alpha(local: ClientRound) -> float:
            return float(local.client_state[_ALPHA][0]) if _ALPHA in local.client_state else self.alpha

        def mix(local: ClientRound) -> Array:
            w = local.params.flat
            alpha = get_alpha(local)
            dtype = w.dtype.type
            return dtype(alpha) * local.client_state.get(_LOCAL_MODEL, w) + dtype(1 - alpha) * w

        def passes(local: ClientRound) -> Sequence[Pass]:
            # A step of v by lr * alpha moves u by lr * alpha^2.
            mixed = LocalWork(local.round, lr_scale=get_alpha(local) ** 2, initial_params=mix(local))
            local_passes = [Pass(LocalWork(local.round)), Pass(mixed, sends=False, name=_LOCAL_MODEL)]
            if self.adaptive:
                step = LocalWork(local.round, steps=1, initial_params=mixed.initial_params)
                local_passes.append(Pass(step, sends=False, name=_GRADIENT_STEP))

            return local_passes

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            w = local.params.flat
            v = local.client_state.get(_LOCAL_MODEL, w)
            alpha = get_alpha(local)

            # The pass trained u, whose change is alpha times that of v.
            change = local.pass_updates[_LOCAL_MODEL]
            state = {_LOCAL_MODEL: v + change / change.dtype.type(alpha)}
            if self.adaptive:
                trained = local.params.layout.trained
                alpha += float((v - w)[:trained] @ local.pass_updates[_GRADIENT_STEP][:trained])
                state[_ALPHA] = np.array([min(1.0, max(_MIN_ALPHA, alpha))])

            return update, state

        return Algorithm(fedavg_step, passes=passes, report=report, personal=mix)
