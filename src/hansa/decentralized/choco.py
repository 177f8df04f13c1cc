"""CHOCO-SGD: decentralized SGD with compressed communication.

Each peer i has a private model x_i and a public copy x_hat_i that its neighbours replicate. With compressor Q, mixing
matrix W, consensus step size gamma and local update delta_i (trained from x_i), a round is

    x_hat_i <- x_hat_i + Q(x_i - x_hat_i)          (only Q(...) is sent)
    x_i     <- x_i + gamma * sum_j W_ij (x_hat_j - x_hat_i) + delta_i

Source: Koloskova, Stich and Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019, arXiv:1902.00340.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import msgspec
from msgspec.structs import replace

from hansa.aggregation.compression.downlink import Broadcast, Change, apply_changes, hash_model
from hansa.config import validation
from hansa.core.learner import Learner, get_full_model
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.pipeline import Codec
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Numbered, Role
from hansa.core.tensor import Tensor
from hansa.decentralized.mixing import describe_consensus_rate, is_undirected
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
    train_locally,
)
from hansa.errors import ConfigError, MessageRefused

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. A peer learns each neighbour's model, up to the compression error.",
    statements=(ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)


class CodedModel(Numbered, frozen=True):
    """A peer's public copy for a neighbour: the compressed deltas since the neighbour's version, or the full model.

    ``has`` acknowledges the round of the receiver's copy that the sender holds; 0 for none.
    """

    tag = "hansa.coded-model/1"
    discloses = "one peer's own model in one round, up to the compression error, to one of its neighbours"

    has: int
    digest: bytes
    changes: list[Change] = []
    model: Tensor | None = None


class Copy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """This peer's replica of a neighbour's public copy, and the round it is from."""

    round: int
    params: Params


class ChocoState(PeerState, frozen=True):
    """A peer's checkpoint after a round.

    Args:
        sent: its public copy x_hat_i, with the recent deltas and the version that each neighbour holds.
        copies: its replica of each neighbour's public copy x_hat_j.
    """

    tag = "hansa.choco-state/1"
    discloses = "nothing: it stays with the peer"

    sent: Broadcast | None = None
    copies: dict[str, Copy] = {}


@final
@dataclass(frozen=True, kw_only=True)
class Choco(Gossip):
    """CHOCO-SGD: D-PSGD in which a peer sends the compressed difference between its model and its public copy.

    The peer and its neighbours apply the same difference to that copy, so compression errors do not accumulate. The peer
    then takes the consensus step ``gamma * sum_j W_ij (copy_j - copy_i)`` and adds its local update.

    *Guarantees*: without message loss, gossip preserves the mean of all models. With a lossless codec and ``gamma=1`` this
    is D-PSGD. Missed deltas are retransmitted, or the full model if that is smaller.

    *Differences from the paper*: the paper takes one SGD step and then gossips its result. Here the local training and the
    gossip start from the same model, as in D-PSGD. Peers also acknowledge the version of each copy that they hold, so lost
    messages can be retransmitted. As in the paper, peers have equal weights, whatever their numbers of examples.

    >>> import hansa as hs
    >>> Choco(rounds=100, codec=hs.quantize(4), gamma=0.8).topology
    Ring(neighbors_per_side=1)

    Args:
        codec: the compressor, such as :func:`~hansa.aggregation.quantize` or
            :func:`~hansa.aggregation.compression.top_k`.
        gamma: the consensus step size, in (0, 1]. With ``top_k(fraction)``, keep it at most
            ``fraction``; otherwise the models may diverge. 0.5 suits ``quantize(8)``.
    """

    codec: Codec[Any, Any]
    gamma: float

    def __post_init__(self) -> None:
        Gossip.__post_init__(self)
        if not isinstance(self.codec, Codec):
            raise ConfigError(f"Choco.codec must be a codec such as quantize, not {type(self.codec).__name__}")

        validation.positive("Choco.gamma", self.gamma)
        if self.gamma > 1:
            raise ConfigError(f"Choco.gamma must be at most 1, not {self.gamma}")

    def check_topology(self, parties: int) -> None:
        """Check that the graph is undirected, which the acknowledgements require.

        Raises:
            ConfigError: it is directed.
        """
        if not is_undirected(self.topology, parties):
            raise ConfigError(
                "Choco.topology must be undirected, such as Ring(): a peer sends deltas that its neighbour acknowledges"
            )

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        self.check_topology(parties)
        estimate = describe_consensus_rate(self.topology, parties, pace=self.gamma)
        return f"{estimate}; compression slows that down" if estimate else ""

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)
        return make_peer_role(self, lambda me: _run_peer(self, learner, me), ChocoState, CodedModel)


async def _run_peer(protocol: Choco, learner: Learner, me: Party) -> Params:
    """Run one peer's rounds, from its checkpoint if it has one, and return its final model."""
    protocol.check_topology(len(me.roster["peer"]))
    state = me.saved
    if not isinstance(state, ChocoState):
        params = await init_shared_model(protocol, learner, me)
        state = ChocoState(0, params, places=await assign_vertices(protocol, me), sent=Broadcast(params))
        await me.save(state)

    state = await rejoin(protocol, me, state)
    while state.round < protocol.rounds:
        round = state.round + 1
        params = state.params
        neighbourhood = get_neighbourhood(protocol, me, round, state.places)

        # Add Q(x_i - x_hat_i) to the public copy, and send each neighbour what it lacks of that copy.
        previous = state.sent or Broadcast(params)
        sent = previous.advance(protocol.codec, me, params, round)
        for name in neighbourhood.targets:
            await me.send(name, _make_message(name, round, sent, state.copies))

        update = await train_locally(protocol, learner, me, params, round)
        received, state = await receive(protocol, me, neighbourhood, state, kind=CodedModel, like={})

        copies = dict(state.copies)
        for name, message in received.messages.items():
            copy = _update_replica(protocol, params, copies.get(name), message)
            if copy is not None:
                copies[name] = copy

        # Only the replicas that are up to date take part in the consensus step.
        current = [name for name in received.messages if name in copies and copies[name].round == round]
        models = {name: copies[name].params.flat for name in current}
        public_copy = sent.params.flat
        consensus_direction = neighbourhood.mix(public_copy, models) - public_copy
        flat = params.flat + public_copy.dtype.type(protocol.gamma) * consensus_direction
        if update is not None:
            flat = flat + update.delta.array

        versions = _track_versions(previous.held, neighbourhood.targets, received.messages, round)
        sent = replace(sent, held=versions)
        state = replace(state, round=round, params=params.replaced(flat), sent=sent, copies=copies)
        state = await finish_round(protocol, learner, me, state, update, received, mean_distance(params.flat, models))

    return get_full_model(learner, state.params, me.data.train)


def _track_versions(
    previous: Mapping[str, int], targets: Sequence[str], messages: Mapping[str, CodedModel], round: int
) -> dict[str, int]:
    """Return the round of this peer's public copy that each neighbour holds; those that hold none are omitted.

    A target is assumed to receive this round's message, unless its acknowledgement shows that it missed an earlier one.
    It then cannot apply this round's delta either.
    """
    versions = {**previous, **dict.fromkeys(targets, round)}
    for name, message in messages.items():
        if message.has != previous.get(name, 0):
            versions[name] = message.has
    return {name: version for name, version in versions.items() if version}


def _make_message(name: str, round: int, sent: Broadcast, copies: Mapping[str, Copy]) -> CodedModel:
    """Return the message for the neighbour ``name``: the deltas that it lacks or else the full copy, and an acknowledgement."""
    ack_round = copies[name].round if name in copies else 0
    changes = list(sent.get_missing_changes(name))

    return CodedModel(
        round=round,
        has=ack_round,
        digest=hash_model(sent.params),
        changes=changes,
        model=None if changes else sent.params.tensor,
    )


def _update_replica(protocol: Choco, local: Params, copy: Copy | None, message: CodedModel) -> Copy | None:
    """Apply a neighbour's message to its replica; return None if the message cannot be applied."""
    full_model = message.model
    if full_model is not None:
        compatible = full_model.shape == local.tensor.shape and full_model.dtype == local.tensor.dtype
        return Copy(message.round, local.replaced(full_model.array)) if compatible else None

    if copy is None:
        return None

    try:
        params = apply_changes(protocol.codec, copy.params, copy.round, message.changes, message.digest)
    except MessageRefused:
        return None

    return Copy(message.round, params)
