"""Exact diffusion: decentralized SGD without the bias from non-IID data, at D-PSGD's communication cost.

With mixing matrix W and local update delta_i, trained from x_i, a round is

    adapt     psi_i = x_i + delta_i
    correct   phi_i = psi_i + x_i - psi_i(previous round)
    combine   x_i   = (phi_i + sum_j W_ij phi_j) / 2

Source: Yuan, Ying, Zhao and Sayed, "Exact Diffusion for Distributed Optimization and Learning", IEEE Transactions on
Signal Processing 2019, arXiv:1702.05122.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner, get_full_model
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Numbered, Role
from hansa.core.tensor import Tensor
from hansa.decentralized.mixing import describe_consensus_rate, is_static, is_undirected
from hansa.decentralized.rounds import (
    LINEAR_STEPS,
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
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. A peer sees one vector from each neighbour per round, from which it learns the neighbour's"
    " model. All peers start from the same model, so the first vector reveals the neighbour's local update.",
    statements=(ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)


class CorrectedModel(Numbered, frozen=True):
    """A peer's corrected model after a round's local training (the paper's ``phi``), sent to its neighbours."""

    tag = "hansa.corrected-model/1"
    discloses = (
        "one peer's own model after its training in one round, corrected by its last step, to one of its neighbours"
    )

    model: Tensor


class DiffusionState(PeerState, frozen=True):
    """A peer's checkpoint after a round, with its model right after local training (the paper's ``psi``)."""

    tag = "hansa.diffusion-state/1"
    discloses = "nothing: it stays with the peer"

    adapted: Tensor = Tensor(np.zeros(0))


@final
@dataclass(frozen=True, kw_only=True)
class ExactDiffusion(Gossip):
    """Exact diffusion: D-PSGD with a correction step that removes the bias from non-IID data.

    A peer trains from ``x_i`` to ``psi_i``, sends ``phi_i = psi_i + x_i - psi_i(previous)``, and continues from the
    midpoint of ``phi_i`` and the neighbourhood average of ``phi``.

    The correction assumes SGD, with or without momentum, so another optimizer draws a warning.

    *Guarantees*: without message loss, the only fixed points are those where all peers' local updates sum to zero. The
    topology may be any static undirected graph. After a lost message, the peers converge to a nearby point.

    *Differences from the paper*: the update of a local training takes the place of the paper's exact gradient step. The
    mixing matrix is symmetric, so peers have equal weights whatever their numbers of examples; the paper also allows other
    weights.

    >>> ExactDiffusion(rounds=100).steps
    1
    """

    def check_topology(self, parties: int) -> None:
        """Check that the graph is undirected and static.

        Raises:
            ConfigError: it is directed or time-varying.
        """
        if not (is_static(self.topology, parties) and is_undirected(self.topology, parties)):
            raise ConfigError(
                "ExactDiffusion.topology must be undirected and static, such as Ring();"
                " use GradientTracking for other graphs"
            )

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        self.check_topology(parties)
        return describe_consensus_rate(self.topology, parties, pace=0.5)

    def requirements(self) -> Requirements:
        return Requirements(optimizer=LINEAR_STEPS)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)

        async def peer(me: Party) -> Params:
            self.check_topology(len(me.roster["peer"]))
            return await diffuse(self, learner, me, pace=0.5)

        return make_peer_role(self, peer, DiffusionState, CorrectedModel)


async def diffuse(protocol: Gossip, learner: Learner, me: Party, *, pace: float) -> Params:
    """Run a peer's adapt-correct-combine loop with the mixing matrix ``(1 - pace) I + pace W``."""
    state = me.saved
    if not isinstance(state, DiffusionState):
        params = await init_shared_model(protocol, learner, me)
        places = await assign_vertices(protocol, me)
        state = DiffusionState(0, params, places=places, agreement=me.agreement, adapted=Tensor(params.flat))
        await me.save(state)

    state = await rejoin(protocol, me, skip_released_round(learner, me, state))
    while state.round < protocol.rounds:
        round = state.round + 1
        params = state.params
        neighbourhood = get_neighbourhood(protocol, me, round, state.places)

        # Adapt.
        update = await train_locally(protocol, learner, me, params, round)
        adapted = params.flat if update is None else params.flat + update.delta.array

        # Correct. Running statistics need no correction.
        trainable = slice(params.layout.trained)
        corrected = adapted.copy()
        corrected[trainable] += params.flat[trainable] - state.adapted.array[trainable]

        # Combine.
        await broadcast(me, neighbourhood.targets, CorrectedModel(round, Tensor(corrected)))
        received, state = await receive(
            protocol, me, neighbourhood, state, kind=CorrectedModel, like={"model": Tensor(corrected)}
        )
        models = {name: message.model.array for name, message in received.messages.items()}
        average = neighbourhood.mix(corrected, models)
        flat = corrected + average.dtype.type(pace) * (average - corrected)

        state = replace(state, round=round, params=params.replaced(flat), adapted=Tensor(adapted))
        state = await finish_round(protocol, learner, me, state, update, received, mean_distance(corrected, models))

    return get_full_model(learner, state.params, me.data.train)
