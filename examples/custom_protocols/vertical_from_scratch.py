"""Vertical linear regression from scratch: a custom protocol with three roles, timeouts and saved state.

The guest holds the labels and some features; each host holds other features of the same rows. A coordinator sums their
partial predictions into residuals, from which each party takes a gradient step on its own weights. These values are
sent in the clear; `hansa.vertical.VerticalRegression` encrypts them.

*Threat model*: semi-honest parties that do not collude; the rows are already aligned. The coordinator sees each party's
partial predictions and the residuals; the hosts see the residuals. If a party drops out, the run fails and names it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, final

import numpy as np

import hansa as hs
from hansa.algorithms import (
    OBSERVER,
    Aggregation,
    Array,
    Examples,
    Excused,
    Learner,
    Message,
    Numbered,
    Params,
    Party,
    Progress,
    Protocol,
    Role,
    Shard,
    Tensor,
    Terms,
    Withdraw,
    broadcast,
    gather,
    sent_by,
)
from hansa.data import from_parties
from hansa.errors import QuorumNotReached


class StartRound(Numbered, frozen=True):
    """Starts a round, with the guest's partial predictions minus the labels."""

    tag = "example.linear.ask/1"
    discloses = "the guest's partial predictions minus the labels, to the coordinator"

    share: Tensor
    seconds: float


class PredictRequest(Numbered, frozen=True):
    """The coordinator's request for a host's partial predictions."""

    tag = "example.linear.step/1"
    discloses = "that a step begins"

    seconds: float


class PartialPrediction(Numbered, frozen=True):
    """A host's partial predictions."""

    tag = "example.linear.share/1"
    discloses = "a host's partial prediction for each row, to the coordinator"

    share: Tensor


class Residual(Numbered, frozen=True):
    """The residuals of all rows."""

    tag = "example.linear.residual/1"
    discloses = "the residual of each row, to every party that holds features"

    residual: Tensor


class StepSaved(Numbered, frozen=True):
    """A host's acknowledgement that it has taken and saved its gradient step."""

    tag = "example.linear.kept/1"
    discloses = "that a host has taken its step"


class LocalWeights(Message, frozen=True):
    """The weights of a party's own features."""

    tag = "example.linear.columns/1"
    discloses = "nothing: it stays with the party"

    round: int
    params: Params


def apply_gradient(weights: Array, x: Array, residual: Array, rate: float) -> Array:
    """Return the weights after one gradient descent step on half the mean squared error."""
    return weights - rate * (x.T @ residual) / len(residual)


@final
@dataclass(frozen=True, kw_only=True)
class VerticalLinear(Protocol):
    """``guest`` holds labels and features, each ``host`` holds features, and ``coordinator`` holds no data."""

    rounds: int
    rate: float = 0.1
    deadline: float = 60.0

    uses = frozenset()

    def terms(self) -> Terms:
        return Terms(self.rounds, 3 * self.deadline)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> LocalWeights:
            state = _load_weights(me)
            x = me.data.train.x.astype(np.float64)
            y = me.data.train.y

            for round in range(state.round + 1, self.rounds + 1):
                await me.send("coordinator", StartRound(round, Tensor(x @ state.params.flat - y), self.deadline))
                reply = await _receive_reply(me, (Residual, Withdraw), round, 3 * self.deadline)
                if isinstance(reply, Withdraw):
                    raise QuorumNotReached(reply.reason, party=me.name, round=round)

                residual = reply.residual.array
                flat = await me.compute(apply_gradient, state.params.flat, x, residual, self.rate)
                state = LocalWeights(round, state.params.replaced(flat))
                await me.send(OBSERVER, Progress(round, {"train_loss": float(np.mean(residual**2) / 2)}))
                await me.save(state)
            return state

        async def host(me: Party) -> None:
            coordinator, step = await me.recv(PredictRequest, within=None)
            state = _load_weights(me)
            if step.round != state.round + 1:  # a duplicate request
                return

            x = me.data.train.x.astype(np.float64)
            await me.send(coordinator, PartialPrediction(step.round, Tensor(x @ state.params.flat)))
            reply = await _receive_reply(me, (Residual, Excused), step.round, 2 * step.seconds)
            if isinstance(reply, Excused):
                return

            flat = await me.compute(apply_gradient, state.params.flat, x, reply.residual.array, self.rate)
            await me.save(LocalWeights(step.round, state.params.replaced(flat)))
            await me.send(coordinator, StepSaved(step.round))

        async def coordinator(me: Party) -> None:
            guest, start = await me.recv(StartRound, within=None)
            hosts = me.roster["host"]
            await broadcast(me, hosts, PredictRequest(start.round, start.seconds))

            partials: dict[str, PartialPrediction] = {}
            gathered = await gather(
                me,
                PartialPrediction,
                hosts,
                round=start.round,
                until=me.now() + start.seconds,
                take=partials.__setitem__,
            )
            if gathered.silent:
                await broadcast(me, gathered.parties, Excused(start.round))
                await me.send(guest, Withdraw(start.round, f"no partial predictions from {', '.join(gathered.silent)}"))
                return

            total = start.share.array + sum(partials[name].share.array for name in hosts)
            await broadcast(me, hosts, Residual(start.round, Tensor(total)))

            # The run ends when the guest returns, so the hosts must save their steps first.
            until = me.now() + start.seconds
            acks = await gather(me, StepSaved, hosts, round=start.round, until=until, take=lambda *_: None)
            if acks.silent:
                await me.send(guest, Withdraw(start.round, f"no acknowledgement from {', '.join(acks.silent)}"))
                return
            await me.send(guest, Residual(start.round, Tensor(total)))

        return {
            "guest": Role(
                guest,
                sent_by("coordinator", kinds=(Residual, Withdraw)),
                starts=True,
                owns_data=True,
                saves=LocalWeights,
                result=LocalWeights,
            ),
            "host": Role(
                host,
                sent_by("coordinator", kinds=(PredictRequest, Residual, Excused)),
                invitations=(PredictRequest,),
                multi_party=True,
                owns_data=True,
                saves=LocalWeights,
            ),
            "coordinator": Role(
                coordinator,
                {StartRound: ("guest",), **sent_by("host", kinds=(PartialPrediction, StepSaved))},
                invitations=(StartRound,),
            ),
        }


async def _receive_reply[N: Numbered](
    me: Party, kinds: tuple[type[Residual], type[N]], round: int, seconds: float
) -> Residual | N:
    """Return the coordinator's message for this round, skipping late or duplicate ones from earlier rounds."""
    until = me.now() + seconds
    while True:
        _, answer = await me.recv(kinds, within=until - me.now(), sender="coordinator")
        if answer.round == round:
            return answer


def _load_weights(me: Party) -> LocalWeights:
    if isinstance(me.saved, LocalWeights):
        return me.saved
    return LocalWeights(0, Params.of({"w": np.zeros(me.data.train.x.shape[1])}, dtype="float64"))


if __name__ == "__main__":
    features = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
    targets = features @ np.float32([1, 2, 3, 4])

    def make_shard(x: Array, y: Array) -> Shard:
        return Shard(Examples(x, y), Examples(x[:0], y[:0]))

    data = {
        "guest": from_parties({"guest": make_shard(features[:, :2], targets)}),
        "host": from_parties({"bank": make_shard(features[:, 2:], np.zeros_like(targets))}),
    }
    run = hs.simulate(hs.Plan(VerticalLinear(rounds=100)), data)
    for party in ("guest", "bank"):
        print(party, "weights", run.states[party].params.flat.round(2).tolist())
