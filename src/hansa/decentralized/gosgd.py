"""GoSGD: asynchronous gossip SGD, in which each peer trains at its own speed and pushes to random peers.

A peer holds the push-sum mass (w_i x_i, w_i). In each of its own rounds it adds w_i delta_i for its local update, adds
the mass that has arrived, and pushes half of its mass to one random target. Unlike in the paper, mass is sent as the
running sums of :mod:`hansa.decentralized.push_sum`, so message loss does not bias the mean.

In the code, the mass is one float64 vector: ``mass[:-1]`` is w_i x_i, and ``mass[-1]`` is w_i. A peer trains until it has
made all its rounds, or a quorum of peers has. It then keeps exchanging mass until all others have stopped too, and only
then reports its final round.

Source: Blot, Picard, Cord and Thome, "Gossip training for deep learning", 2016, arXiv:1611.09726.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.core.learner import Learner, get_full_model
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Numbered, ProtocolFacts, Role, Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import share_of
from hansa.decentralized.push_sum import MassState, RunningSum, SumTaken, accept_mass, push_mass, receive_acks
from hansa.decentralized.rounds import (
    RESUMED,
    Gossip,
    Received,
    assign_vertices,
    finish_round,
    get_neighbourhood,
    init_shared_model,
    is_usable,
    make_peer_role,
    mean_distance,
    resume,
    train_locally,
    waive_scores,
)
from hansa.decentralized.topology import RandomTargets, Topology
from hansa.errors import ConfigError, DeadlineExpired

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. A peer can compute a neighbour's model from two consecutive messages.",
    statements=(ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)

_MIN_WEIGHT: Final = 0.25
"""The weight (initially 1) at or below which a peer stops pushing. With slow messages, most of the weight would
otherwise be attached to stale models.
"""


class RoundsMade(Numbered, frozen=True):
    """A peer's announcement to all others that it has stopped training."""

    tag = "hansa.rounds-made/1"
    discloses = "that a peer has finished training, to all others"
    content_kind = "control"


class FreeState(MassState, frozen=True):
    """A peer's checkpoint after a round.

    ``ended`` lists the peers that have stopped training; ``last`` is whether this peer has reported its final round.
    """

    tag = "hansa.free-state/1"
    discloses = "nothing: it stays with the peer"

    ended: list[str] = []
    last: bool = False


@final
@dataclass(frozen=True, kw_only=True)
class GoSGD(Gossip):
    """GoSGD: asynchronous gossip. A peer trains, merges what has arrived and pushes half its weight to one other peer.

    A peer's model is the weighted average of the models in the mass that it holds. It pushes to a target again only
    after the previous push was acknowledged. Fast peers never wait for stragglers, and may run many rounds in one of
    theirs.

    *Guarantees*: without training, the weighted mean of all models is invariant under lost, delayed or duplicated
    messages.

    *Differences from the paper*: a peer pushes after each round in which it can, instead of with a fixed probability, and
    sends running sums of the mass, so that message loss does not bias the mean. As in the paper, all peers start with equal
    weights, whatever their numbers of examples.

    >>> GoSGD(rounds=100).topology
    RandomTargets(count=1, seed=0)

    Args:
        rounds: the maximum number of rounds per peer; each peer counts its own.
        topology: the candidates from which a peer samples one target per round.
        quorum: the fraction of peers that must complete all their rounds. The others then stop early.
        deadline: the timeout in seconds after which an unacknowledged push is retransmitted. A peer that has stopped
            waits this long for messages from those still training.
        evaluate_every: must be 0, because peers are in different rounds at any one time.
    """

    topology: Topology = field(default_factory=RandomTargets)
    quorum: float = 0.5

    def __post_init__(self) -> None:
        Gossip.__post_init__(self)
        validation.in_unit("GoSGD.quorum", self.quorum, zero=False)
        if self.evaluate_every:
            raise ConfigError("GoSGD.evaluate_every must be 0: peers are in different rounds at the same time")

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        return ""

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)
        return make_peer_role(
            self, lambda me: _run_peer(self, learner, me), FreeState, RunningSum, SumTaken, RoundsMade
        )

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(lowest_quorum=self.quorum)


async def _run_peer(protocol: GoSGD, learner: Learner, me: Party) -> Params:
    """Run one peer, from its checkpoint if it has one, and return its final model."""
    state = me.saved
    names = me.roster["peer"]

    if not isinstance(state, FreeState):
        params = await init_shared_model(protocol, learner, me)
        state = FreeState(
            0,
            params,
            agreement=me.agreement,
            places=await assign_vertices(protocol, me),
            mass=Tensor(np.append(params.flat.astype(np.float64), 1.0)),
        )
        await me.save(state)

    # A peer that had finished before the run was resumed says so again, or the others would wait for it.
    if state.last and me.has_lost_messages_since(state.agreement):
        await broadcast(me, [name for name in names if name != me.name], Withdraw(protocol.rounds, RESUMED))

    state = await resume(learner, me, state)
    while state.round < protocol.rounds and len(state.ended) < share_of(len(names), protocol.quorum):
        state = await _run_round(protocol, learner, me, state)

    if not state.last:
        state = await _wait_for_peers(protocol, me, state)
        state = replace(state, round=protocol.rounds, last=True)
        state = await finish_round(
            protocol, learner, me, state, update=None, received=Received({}, {}, ()), disagreement=None
        )

    return get_full_model(learner, state.params, me.data.train)


async def _run_round(protocol: GoSGD, learner: Learner, me: Party, state: FreeState) -> FreeState:
    """Train, merge the mass that has arrived, push to one target, and return the checkpointed state."""
    round = state.round + 1
    update = await train_locally(protocol, learner, me, state.params, round)

    # The mass is (w x, w), so a change of the model x enters it times the weight w.
    mass = state.mass.array.copy()
    if update is not None:
        mass[:-1] += mass[-1] * update.delta.array
    state = _with_mass(replace(state, round=round), mass)

    state, models = await _merge_arrived(protocol, me, state)
    state = await _push_to_random_target(protocol, me, state)

    if round == protocol.rounds:  # The last round is reported after the wait for the other peers.
        await me.save(state)
        return state

    disagreement = mean_distance(state.params.flat, models)
    received: Received[Any] = Received(models, late={}, notes=())
    return await finish_round(protocol, learner, me, state, update, received, disagreement)


async def _merge_arrived(protocol: GoSGD, me: Party, state: FreeState) -> tuple[FreeState, dict[str, Array]]:
    """Merge all messages that have arrived, without waiting; return the new state and the models that they held."""
    models: dict[str, Array] = {}
    with contextlib.suppress(DeadlineExpired):
        while True:
            state, sender, model = await _merge_next(protocol, me, state, within=0.0)
            if model is not None:
                models[sender] = model
    return state, models


async def _push_to_random_target(protocol: GoSGD, me: Party, state: FreeState) -> FreeState:
    """Push half of the mass to one neighbour that has acknowledged its last push, if enough weight is left."""
    round = state.round
    state = replace(state, owed=await receive_acks(me, state.owed))

    # A push still unacknowledged after the deadline may be lost, so its target becomes eligible again.
    in_flight = {name for name, owed in state.owed.items() if me.now() < owed.time + protocol.deadline}
    neighbours = get_neighbourhood(protocol, me, round, state.places).targets
    targets = [name for name in neighbours if name not in in_flight]

    has_spare_weight = state.mass.array[-1] > _MIN_WEIGHT
    if not targets or not has_spare_weight:
        return state

    target = targets[int(me.rng("target", round).generator().integers(len(targets)))]
    mass, state = await push_mass(protocol, me, state, mass=state.mass.array, targets=[target], round=round)
    return _with_mass(state, mass)


async def _merge_next(
    protocol: GoSGD, me: Party, state: FreeState, within: float
) -> tuple[FreeState, str, Array | None]:
    """Receive and merge one message; return the new state, the sender, and the model in any new mass.

    Raises:
        DeadlineExpired: no message arrived within ``within`` seconds.
    """
    sender, message = await me.recv((RunningSum, RoundsMade, Withdraw), within=within)
    if isinstance(message, Withdraw):
        # A peer that is merely absent counts as stopped only in the final wait, which is the one call with a timeout.
        is_final_wait = bool(within)
        if message.reason == RESUMED or (is_final_wait and message.round >= state.round):
            scores = waive_scores(protocol, me, state.scores, sender, protocol.rounds)
            state = replace(state, ended=sorted({*state.ended, sender}), scores=scores)
        return state, sender, None

    if isinstance(message, RoundsMade):
        return replace(state, ended=sorted({*state.ended, sender})), sender, None
    if not is_usable(message, {"total": state.mass}):
        return state, sender, None

    shares, state = await accept_mass(me, state, {sender: message})
    if sender not in shares:
        return state, sender, None

    share = shares[sender]
    sender_model = share[:-1] / share[-1]
    return _with_mass(state, state.mass.array + share), sender, sender_model


async def _wait_for_peers(protocol: GoSGD, me: Party, state: FreeState) -> FreeState:
    """Wait until all peers have stopped, answering each push from an active peer with half of the local mass."""
    others = [name for name in me.roster["peer"] if name != me.name]
    await broadcast(me, others, RoundsMade(state.round))

    with contextlib.suppress(DeadlineExpired):
        while len(state.ended) < len(others):
            state, name, model = await _merge_next(protocol, me, state, protocol.deadline)
            if model is not None and name not in state.ended:
                mass, state = await push_mass(
                    protocol, me, state, mass=state.mass.array, targets=[name], round=protocol.rounds
                )
                state = _with_mass(state, mass)

    return state


def _with_mass(state: FreeState, mass: Array) -> FreeState:
    """Return ``state`` with this mass, and with the de-biased model ``mass[:-1] / mass[-1]``."""
    model = (mass[:-1] / mass[-1]).astype(state.params.flat.dtype)
    return replace(state, mass=Tensor(mass), params=state.params.replaced(model))
