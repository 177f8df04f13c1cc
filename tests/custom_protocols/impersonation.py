"""A protocol in which one client impersonates the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, final

import numpy as np

import hansa as hs
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation, Protocol, Role
from hansa.core.terms import Terms
from hansa.horizontal import EvaluateTask, TrainTask

IMPERSONATOR = "client-1"


@final
@dataclass(frozen=True)
class Usurped(Protocol):
    """FedAvg in which one client sends the others its own training tasks before following the protocol."""

    rounds: int = 2
    deadline: float = 10.0

    def honest(self) -> hs.FedAvg:
        return hs.FedAvg(rounds=self.rounds, cohort=3, deadline=self.deadline, evaluation=hs.Evaluation(parties=0))

    def terms(self) -> Terms:
        return self.honest().terms()

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        roles = self.honest().roles(learner, aggregation)

        async def client(me: Party) -> None:
            if me.name == IMPERSONATOR:
                forged = Params.of({"weight": np.full((3, 1), 1e9), "bias": np.zeros(1)})
                for name in me.roster["client"]:
                    if name != me.name:
                        await me.send(name, TrainTask(1, forged, seconds=10.0))
                        await me.send(name, EvaluateTask(1, forged))
            await roles["client"].program(me)

        return {"server": roles["server"], "client": replace(roles["client"], program=client)}
