"""D-PSGD: decentralized parallel SGD, in which each peer trains locally and averages with its neighbours.

    x_i <- sum_j W_ij x_j + delta_i

W is the mixing matrix and delta_i is the local update, trained from x_i. :mod:`hansa.decentralized.robust_gossip` has
the Byzantine-robust variants.

Source: Lian, Zhang, Zhang, Hsieh, Zhang and Liu, "Can Decentralized Algorithms Outperform Centralized Algorithms? A
Case Study for Decentralized Parallel Stochastic Gradient Descent", NeurIPS 2017.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.core.learner import Learner, get_full_model, has_local_statistics
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Numbered, Role
from hansa.core.tensor import Array, Tensor
from hansa.decentralized.robust_gossip import clipped_gossip, nearest_mean
from hansa.decentralized.rounds import (
    Gossip,
    Neighbourhood,
    PeerState,
    assign_vertices,
    finish_round,
    get_neighbourhood,
    init_model,
    make_peer_role,
    mean_distance,
    receive,
    rejoin,
    train_locally,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. A peer sees each neighbour's model in every round, and no other peer's. From two rounds it can"
    " compute how a neighbour's model changed. The first peer in the roster also sees all peers' evaluation metrics and"
    " forwards them to the run's owner. If the peers standardize a table, it sees the moments of each one's columns.",
    statements=(
        ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),
        ThreatStatement(
            "Running statistics that a learner keeps local are sent as zeros. With ``clip_radius`` or ``byzantine``,"
            " some of a peer's neighbours may be Byzantine."
        ),
    ),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)


class PeerModel(Numbered, frozen=True):
    """A peer's model at the start of a round (the paper's ``x_{k,i}``), sent to its neighbours."""

    tag = "hansa.peer-model/1"
    discloses = "one peer's own model in one round, to one of its neighbours"
    plain_contents = ("its own model in each round",)

    model: Tensor


@final
@dataclass(frozen=True, kw_only=True)
class DecentralizedSGD(Gossip):
    """D-PSGD: in each round a peer averages its model with its neighbours' and adds its local update.

    A peer sends its model ``x_i`` to its neighbours, trains from it to ``x_i + delta_i``, and continues from
    ``sum_j W_ij x_j + delta_i``, with Metropolis-Hastings weights ``W``.

    With ``steps=1``, plain SGD and learning rate ``gamma``, this is the paper's update
    ``x_{k+1,i} = sum_j W_ij x_{k,j} - gamma * g_i``. The plan's aggregation is unused, as no party collects updates.

    The update is added to the average of the previous models, so large steps make the models oscillate on a sparse
    graph such as a ring. Non-IID data biases the result, because each peer keeps pulling towards its own optimum. Exact
    diffusion avoids both with the same traffic.

    Stopping a deployed run loses the messages that are in flight. After ``hansa resume``, a peer that is behind catches
    up without the neighbours that have already passed its round.

    *Guarantees*: a neighbour's model counts once, and only in its own round. If a neighbour times out, the peer
    substitutes its own model, and does not wait for that neighbour again until it hears from it or all neighbours have
    timed out. No wait exceeds ``deadline``.

    *Differences from the paper*: the paper takes one SGD step per round; here a round may have several, with any optimizer.
    As in the paper, peers have equal weights, whatever their numbers of examples, so the objective is the mean of the
    peers' losses and not FedAvg's loss on the pooled data.

    >>> DecentralizedSGD(rounds=100).topology
    Ring(neighbors_per_side=1)

    Args:
        clip_radius: ClippedGossip's radius: the difference to each neighbour's model is clipped to this L2 norm. None
            disables clipping.
        byzantine: the number of farthest neighbours to discard in each round (nearest-neighbour averaging). The
            remaining models and the peer's own are averaged uniformly.
    """

    clip_radius: float | None = None
    byzantine: int = 0

    def __post_init__(self) -> None:
        Gossip.__post_init__(self)
        if self.clip_radius is not None:
            validation.positive("DecentralizedSGD.clip_radius", self.clip_radius)

        validation.count("DecentralizedSGD.byzantine", self.byzantine, least=0)
        if self.byzantine and self.clip_radius is not None:
            raise ConfigError("DecentralizedSGD: clip_radius and byzantine are two defences; set only one of them")
        if self.placement == "links" and self._has_defence:
            raise ConfigError(
                "DecentralizedSGD: a Byzantine peer can choose its neighbours by misreporting latencies, which weakens"
                " clip_radius and byzantine; remove placement"
            )

    @property
    def _has_defence(self) -> bool:
        """Whether a Byzantine-robust rule takes the place of the mixing matrix."""
        return bool(self.byzantine) or self.clip_radius is not None

    @property
    def agrees_on_scaling(self) -> bool:
        return not self._has_defence  # the first peer, which might be Byzantine, would choose the scales

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        estimate = Gossip.forecast(self, parties)
        # The forecast assumes the mixing matrix, which the defences depart from.
        return "" if self._has_defence else estimate

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)
        return make_peer_role(self, lambda me: _run_peer(self, learner, me), PeerState, PeerModel)


async def _run_peer(protocol: DecentralizedSGD, learner: Learner, me: Party) -> Params:
    """Run one peer's rounds, from its checkpoint if it has one, and return its final model."""
    state = me.saved
    if not isinstance(state, PeerState):
        params = await init_model(protocol, learner, me)
        state = PeerState(0, params, places=await assign_vertices(protocol, me))
        await me.save(state)

    state = await rejoin(protocol, me, state)
    while state.round < protocol.rounds:
        round = state.round + 1
        params = state.params
        neighbourhood = get_neighbourhood(protocol, me, round, state.places)

        # Running statistics that the learner keeps local are sent as zeros.
        local_statistics = has_local_statistics(learner, params)
        shared = _with_statistics(params, 0.0) if local_statistics else params
        await broadcast(me, neighbourhood.targets, PeerModel(round, shared.tensor))

        update = await train_locally(protocol, learner, me, params, round)
        received, state = await receive(
            protocol, me, neighbourhood, state, kind=PeerModel, like={"model": params.tensor}
        )

        models = {name: message.model.array for name, message in received.messages.items()}
        if local_statistics:
            # With this peer's own statistics in every model, averaging preserves them.
            statistics = params.flat[params.layout.trained :]
            models = {name: _with_statistics(params.replaced(model), statistics).flat for name, model in models.items()}

        flat, disagreement = _mix(protocol, params, models, neighbourhood)
        if update is not None:
            flat = flat + update.delta.array

        state = replace(state, round=round, params=params.replaced(flat))
        state = await finish_round(protocol, learner, me, state, update, received, disagreement)

    return get_full_model(learner, state.params, me.data.train)


def _with_statistics(params: Params, values: Array | float) -> Params:
    """Return the model with its running statistics, which follow the trained parameters, replaced by ``values``."""
    flat = params.flat.copy()
    flat[params.layout.trained :] = values
    return params.replaced(flat)


def _mix(
    protocol: DecentralizedSGD, params: Params, models: Mapping[str, Array], neighbourhood: Neighbourhood
) -> tuple[Array, float]:
    """Return the mixed model, and the mean distance to the neighbours' models (the median, with a defence)."""
    local = params.flat
    n_trainable = params.layout.trained
    if not protocol._has_defence:
        return neighbourhood.mix(local, models), mean_distance(local, models)

    # Report the median: a Byzantine neighbour could set the mean distance to any value.
    distances = [float(np.linalg.norm(model - local)) for model in models.values()]
    disagreement = float(np.median(distances)) if distances else 0.0
    if protocol.clip_radius is None:
        return nearest_mean(local, models, protocol.byzantine, n_trainable), disagreement

    weights_by_vertex = neighbourhood.meeting.weights(neighbourhood.vertex)
    weights = {neighbourhood.names[vertex]: weight for vertex, weight in weights_by_vertex.items()}
    return clipped_gossip(local, models, weights, protocol.clip_radius, n_trainable), disagreement
