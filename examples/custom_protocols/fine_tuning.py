"""A custom protocol that continues from an earlier run: each client fine-tunes a FedAvg model on its own data.

The personalized model is the client's saved state, so it never leaves the client and a later run can start from it.

*Threat model*: semi-honest parties. Clients see the global model; the server sees each client's loss before and after.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, final

import numpy as np

import hansa as hs
from hansa.algorithms import (
    Aggregation,
    Learner,
    LocalWork,
    Message,
    Numbered,
    Params,
    Party,
    Protocol,
    Role,
    Terms,
    broadcast,
    gather,
)
from hansa.testing import LeastSquares, regression


class TuneTask(Numbered, frozen=True):
    """The global model, which a client without a personalized model starts from."""

    tag = "example.tune-task/1"
    discloses = "the global model, to every party"

    params: Params
    epochs: int


class Tuned(Numbered, frozen=True):
    """A client's training loss before and after fine-tuning."""

    tag = "example.tuned/1"
    discloses = "one party's losses on its own examples"

    before: float
    after: float


class PersonalizedModel(Message, frozen=True):
    """A client's personalized model."""

    tag = "example.personal/1"
    discloses = "nothing: it stays with the party"

    round: int
    params: Params


@final
@dataclass(frozen=True, kw_only=True)
class FineTune(Protocol):
    """The server broadcasts its model and returns each client's loss before and after fine-tuning."""

    epochs: int = 5
    deadline: float = 10.0

    uses = frozenset({"learner"})

    def terms(self) -> Terms:
        return Terms(1, self.deadline)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def server(me: Party) -> Params:
            earlier: Any = me.inputs.get("model")
            params = learner.init(me.rng("init"), me.data.test) if earlier is None else earlier.params

            names = me.roster["client"]
            reports: dict[str, Tuned] = {}
            await broadcast(me, names, TuneTask(1, params, self.epochs))
            await gather(me, Tuned, names, round=1, until=me.now() + self.deadline, take=reports.__setitem__)

            losses = [reports[name] for name in names if name in reports]
            before = np.array([report.before for report in losses])
            after = np.array([report.after for report in losses])
            return Params.of({"before": before, "after": after}, dtype="float64")

        async def client(me: Party) -> None:
            sender, task = await me.recv(TuneTask, within=None)
            state = me.saved or me.inputs.get("model")
            params = state.params if isinstance(state, PersonalizedModel) else task.params

            before = await me.compute(learner.evaluate, params, me.data.train)
            work = LocalWork(round=task.round, epochs=task.epochs)
            update = await me.compute(learner.fit, params, me.data.train, work, me.rng("fit", task.round))
            personalized = PersonalizedModel(task.round, params + update.delta.array)
            after = await me.compute(learner.evaluate, personalized.params, me.data.train)

            await me.save(personalized)
            await me.send(sender, Tuned(task.round, before["loss"], after["loss"]))

        return {
            "server": Role(server, {Tuned: ("client",)}, starts=True, result=Params),
            "client": Role(
                client,
                {TuneTask: ("server",)},
                invitations=(TuneTask,),
                multi_party=True,
                owns_data=True,
                saves=PersonalizedModel,
            ),
        }


if __name__ == "__main__":
    data = regression((8, 9, 7, 10))
    learner = LeastSquares()
    training = hs.Plan(hs.FedAvg(rounds=3, cohort=4), learner)
    global_run = hs.simulate(training, data)
    tuning = hs.Plan(FineTune(), learner)
    tuned = hs.simulate(tuning, data, inputs={"model": global_run})

    losses = tuned.results["server"]
    for name, before, after in zip(data.names, losses["before"], losses["after"], strict=True):
        print(f"{name}  loss {before:.4f} -> {after:.4f}")
