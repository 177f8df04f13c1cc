"""Ditto: personalized models regularized towards the global model.

Source: Li, Hu, Beirami and Smith, "Ditto: Fair and Robust Federated Learning Through Personalization", ICML 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Feature,
    Learner,
    LocalWork,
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
        ThreatStatement("A personalized model never leaves its client.", when=lambda run: not run.runs_submitted_code),
    ),
)

_PERSONAL = "personal"


@final
@dataclass(frozen=True, kw_only=True)
class Ditto(Synchronous):
    """Ditto: each client also trains a personalized model ``v`` on ``F_k(v) + lam / 2 * ||v - w||^2``.

    The global model ``w`` is bit-identical to FedAvg's. ``v`` is initialized from the first model that the client
    receives, and ``Run.personal`` returns it. Each client trains twice per round.

    *Differences from the paper*: the global model weights clients by their numbers of examples, so that it is FedAvg's. The
    authors' code weights them equally, which is ``mean("uniform")``. All clients share one ``lam``, whereas in the paper
    each may select its own.

    >>> Ditto(rounds=50, cohort=10, lam=0.1).lam
    0.1

    Args:
        lam: the regularization strength, the paper's lambda, at least 0. 0 is purely local training; larger values
            keep ``v`` closer to ``w``. The paper selects it from 0.1, 1 and 2 on validation data.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization, or its learning rate is too high for ``lam``.
    """

    lam: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.not_negative("Ditto.lam", self.lam)

    def requirements(self) -> Requirements:
        features = {Feature.INITIAL_PARAMS, Feature.PROXIMAL_TERM} if self.lam else {Feature.INITIAL_PARAMS}
        return Requirements(features=features, proximal_terms={"lam": self.lam})

    def algorithm(self, learner: Learner) -> Algorithm:
        def passes(local: ClientRound) -> Sequence[Pass]:
            personal_work = LocalWork(local.round, proximal=self.lam, initial_params=_get_personal_model(local))
            return Pass(LocalWork(local.round)), Pass(personal_work, sends=False, name=_PERSONAL)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            return update, {_PERSONAL: _get_personal_model(local) + local.pass_updates[_PERSONAL]}

        return Algorithm(fedavg_step, passes=passes, report=report, personal=_get_personal_model)


def _get_personal_model(local: ClientRound) -> Array:
    return local.client_state.get(_PERSONAL, local.params.flat)
