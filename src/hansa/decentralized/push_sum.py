"""Stochastic gradient push (SGP): push-sum averaging over directed graphs, robust to message loss.

Peer i holds the mass (x_i, w_i), with w_i = 1 initially, and trains from the de-biased model z_i = x_i / w_i. It adds its
local update to x_i, splits the mass equally among its out-neighbours and itself, and adds the mass that it receives.
Unlike in SGP, a message carries the running sum of all mass sent on its edge. The receiver takes the difference to the
last sum that it saw, so the next message makes up for a lost one.

Sources: Assran, Loizou, Ballas and Rabbat, "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019,
arXiv:1811.10792; Hadjicostis, Vaidya and Dominguez-Garcia, "Robust Distributed Average Consensus via Exchange of Running
Sums", IEEE Transactions on Automatic Control 2016.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.core.learner import Learner, get_full_model
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Numbered, Role
from hansa.core.tensor import Array, Tensor
from hansa.decentralized.mixing import describe_consensus_rate
from hansa.decentralized.rounds import (
    Gossip,
    PeerState,
    assign_vertices,
    finish_round,
    get_neighbourhood,
    init_shared_model,
    make_peer_role,
    mean_distance,
    receive,
    rejoin,
    skip_released_round,
    train_locally,
)
from hansa.errors import DeadlineExpired

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. From two consecutive messages, a peer can compute a neighbour's model right after its local"
    " training. All peers start from the same model, so the first message reveals the neighbour's local update.",
    statements=(ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)


class RunningSum(Numbered, frozen=True):
    """The total mass that a peer has pushed to one neighbour in this run; the last element is the weight."""

    tag = "hansa.running-sum/1"
    discloses = "the running sum of the mass that one peer pushed to one neighbour; with the previous message, it reveals that peer's model"

    total: Tensor


class SumTaken(Numbered, frozen=True):
    """The receiver's acknowledgement of a :class:`RunningSum`."""

    tag = "hansa.sum-taken/1"
    discloses = "that a peer received a neighbour's message of this round"
    content_kind = "control"


class Owed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The oldest push that a neighbour has not acknowledged: its round, and the time on the sender's clock."""

    round: int
    time: float


class MassState(PeerState, frozen=True):
    """A peer's checkpoint after a round.

    ``mass`` is the push-sum numerator, with the weight as its last element. ``given`` and ``taken`` are the running sums
    sent to and received from each neighbour.
    """

    tag = "hansa.mass-state/1"
    discloses = "nothing: it stays with the peer"

    mass: Tensor = Tensor(np.zeros(0))
    given: dict[str, Tensor] = {}
    taken: dict[str, Tensor] = {}
    owed: dict[str, Owed] = {}


@final
@dataclass(frozen=True, kw_only=True)
class PushSum(Gossip):
    """Stochastic gradient push: each peer splits its model and weight among its out-neighbours and itself.

    A peer's model is the ratio of the two sums that it holds.

    *Guarantees*: mass is conserved under lost, delayed or duplicated messages, because the next message carries whatever
    did not arrive. The peers therefore converge to the true mean where message loss biases other methods. The graph may
    be directed. A neighbour that acknowledges nothing for ``deadline`` seconds receives no further mass until it does,
    so a departing peer takes little mass with it.

    The sums are sent in float64, which is twice the traffic of D-PSGD for a float32 model.

    *Differences from the paper*: messages carry running sums of the mass, so that none is lost with a message, and a round
    may have several local steps. As in the paper, peers have equal weights, whatever their numbers of examples.

    >>> from hansa.decentralized import RandomTargets
    >>> PushSum(rounds=100, topology=RandomTargets()).deadline
    600.0
    """

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        return describe_consensus_rate(self.topology, parties, push=True)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)
        return make_peer_role(self, lambda me: _run_peer(self, learner, me), MassState, RunningSum, SumTaken)


async def _run_peer(protocol: PushSum, learner: Learner, me: Party) -> Params:
    state = me.saved
    if not isinstance(state, MassState):
        params = await init_shared_model(protocol, learner, me)
        state = MassState(
            0,
            params,
            agreement=me.agreement,
            places=await assign_vertices(protocol, me),
            mass=Tensor(np.append(params.flat.astype(np.float64), 1.0)),
        )
        await me.save(state)

    state = await rejoin(protocol, me, skip_released_round(learner, me, state))
    while state.round < protocol.rounds:
        round = state.round + 1
        params = state.params
        neighbourhood = get_neighbourhood(protocol, me, round, state.places)
        update = await train_locally(protocol, learner, me, params, round)
        mass = state.mass.array.copy()
        if update is not None:
            mass[:-1] += update.delta.array

        retained, state = await push_mass(protocol, me, state, mass, neighbourhood.targets, round)
        received, state = await receive(protocol, me, neighbourhood, state, kind=RunningSum, like={"total": state.mass})
        shares, state = await accept_mass(me, state, {**received.late, **received.messages})
        mass = sum(shares.values(), retained)

        model = (mass[:-1] / mass[-1]).astype(params.flat.dtype)
        state = replace(state, round=round, params=params.replaced(model), mass=Tensor(mass))

        neighbour_models = {name: share[:-1] / share[-1] for name, share in shares.items()}
        disagreement = mean_distance(state.params.flat, neighbour_models)
        state = await finish_round(protocol, learner, me, state, update, received, disagreement)

    return get_full_model(learner, state.params, me.data.train)


async def push_mass[M: MassState](
    protocol: Gossip, me: Party, state: M, mass: Array, targets: Sequence[str], round: int
) -> tuple[Array, M]:
    """Split ``mass`` among the responsive ``targets`` and this peer; return the retained part and the new state."""
    owed = await receive_acks(me, state.owed)
    given = dict(state.given)
    responsive = [name for name in targets if name not in owed or me.now() < owed[name].time + protocol.deadline]
    share = mass / (1 + len(responsive))

    # An unresponsive target gets its unchanged sum again, so that it can still catch up and acknowledge.
    for name in targets:
        running_sum = given[name] if name in given else Tensor(np.zeros_like(mass))
        if name in responsive:
            running_sum = Tensor(running_sum.array + share)
            given[name] = running_sum
            owed.setdefault(name, Owed(round, me.now()))
        await me.send(name, RunningSum(round, running_sum))

    return share, replace(state, given=given, owed=owed)


async def accept_mass[M: MassState](
    me: Party, state: M, messages: Mapping[str, RunningSum]
) -> tuple[dict[str, Array], M]:
    """Acknowledge the neighbours' running sums; return the new mass in each, and the new state."""
    taken = dict(state.taken)
    shares = dict[str, Array]()
    for name, message in messages.items():
        await me.send(name, SumTaken(message.round))
        previous_sum = taken[name].array if name in taken else 0.0
        increment = message.total.array - previous_sum
        if increment[-1] > 0:  # otherwise this is a stale or duplicate sum
            shares[name] = increment
            taken[name] = message.total

    return shares, replace(state, taken=taken)


async def receive_acks(me: Party, owed: Mapping[str, Owed]) -> dict[str, Owed]:
    """Receive the acknowledgements that have arrived; return the entries of ``owed`` that remain outstanding."""
    outstanding = dict(owed)
    while True:
        try:
            name, ack = await me.recv(SumTaken, within=0.0)
        except DeadlineExpired:
            return outstanding
        if name in outstanding and ack.round >= outstanding[name].round:
            del outstanding[name]
