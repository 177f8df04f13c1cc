"""Gradient tracking (DIGing): peers with non-IID data converge to the global optimum, not just to its neighbourhood.

With mixing matrix W and the local step g_i (the negated local update), each peer maintains a tracker y_i of the mean step:

    y_i(k)     = sum_j W_ij y_j(k - 1) + g_i(k) - g_i(k - 1)
    x_i(k + 1) = sum_j W_ij x_j(k) - y_i(k)

Source: Nedic, Olshevsky and Shi, "Achieving Geometric Convergence for Distributed Optimization over Time-Varying
Graphs", SIAM Journal on Optimization 2017, arXiv:1607.03218.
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
    train_locally,
)

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest peers. In each round a peer sees each neighbour's model and its tracker, an estimate of the mean step"
    " of all peers. The tracker sent in the second round is exactly the neighbour's local step from the first.",
    statements=(ThreatStatement("Examples never leave a peer.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader="neighbouring sites"),),
)


class TrackedModel(Numbered, frozen=True):
    """A peer's model and tracker at the start of a round, sent to its neighbours."""

    tag = "hansa.tracked-model/1"
    discloses = "one peer's own model in one round, and its estimate of the mean step of all peers, at first its own step, to one of its neighbours"

    model: Tensor
    tracker: Tensor


class TrackingState(PeerState, frozen=True):
    """A peer's checkpoint after a round, with its tracker and its last local step."""

    tag = "hansa.tracking-state/1"
    discloses = "nothing: it stays with the peer"

    tracker: Tensor = Tensor(np.zeros(0))
    step: Tensor = Tensor(np.zeros(0))


@final
@dataclass(frozen=True, kw_only=True)
class GradientTracking(Gossip):
    """Gradient tracking: D-PSGD in which each peer follows an estimate of the mean step instead of its local step.

    Let ``g_i`` be the local step (the learning rate times the gradient, for plain SGD with ``steps=1``). A peer continues
    from ``sum_j W_ij x_j - y_i``, where the tracker ``y_i`` is ``sum_j W_ij y_j`` plus the change in ``g_i`` since the
    previous round. This needs twice the traffic of D-PSGD.

    The correction assumes SGD, with or without momentum, so another optimizer draws a warning. With several steps per
    round, it may need a learning rate about ten times smaller than exact diffusion does.

    *Guarantees*: without message loss, the mean of the trackers equals the mean of the steps, so a consensus is a fixed
    point only if the steps sum to zero. After a lost message, the peers converge to a nearby point.

    *Differences from the paper*: the tracker follows local steps instead of exact gradients, so it includes the learning
    rate. As in the paper, peers have equal weights, whatever their numbers of examples.

    >>> GradientTracking(rounds=100).steps
    1

    Args:
        rounds: the number of rounds. Several steps per round make the tracker unstable, so the default has many rounds.
    """

    rounds: int = 300

    def requirements(self) -> Requirements:
        return Requirements(optimizer=LINEAR_STEPS)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self.check_learner(learner)
        return make_peer_role(self, lambda me: _run_peer(self, learner, me), TrackingState, TrackedModel)


async def _run_peer(protocol: GradientTracking, learner: Learner, me: Party) -> Params:
    state = me.saved
    if not isinstance(state, TrackingState):
        params = await init_shared_model(protocol, learner, me)
        zeros = Tensor(np.zeros_like(params.flat[: params.layout.trained]))
        state = TrackingState(0, params, places=await assign_vertices(protocol, me), tracker=zeros, step=zeros)
        await me.save(state)

    state = await rejoin(protocol, me, state)
    while state.round < protocol.rounds:
        round = state.round + 1
        params = state.params
        previous = state
        neighbourhood = get_neighbourhood(protocol, me, round, state.places)
        await broadcast(me, neighbourhood.targets, TrackedModel(round, params.tensor, state.tracker))
        update = await train_locally(protocol, learner, me, params, round)

        templates = {"model": params.tensor, "tracker": state.tracker}
        received, state = await receive(protocol, me, neighbourhood, state, kind=TrackedModel, like=templates)
        models = {name: message.model.array for name, message in received.messages.items()}
        trackers = {name: message.tracker.array for name, message in received.messages.items()}

        # y_i(k) = sum_j W_ij y_j(k-1) + g_i(k) - g_i(k-1)  and  x_i(k+1) = sum_j W_ij x_j(k) - y_i(k)
        delta = np.zeros_like(params.flat) if update is None else update.delta.array
        step = -delta[: params.layout.trained]
        tracker = neighbourhood.mix(previous.tracker.array, trackers) + step - previous.step.array

        # The peer first takes its local step, then replaces it by the tracker. Running statistics are not tracked.
        flat = neighbourhood.mix(params.flat, models) + delta
        flat[: params.layout.trained] += step - tracker

        state = replace(state, round=round, params=params.replaced(flat), tracker=Tensor(tracker), step=Tensor(step))
        state = await finish_round(protocol, learner, me, state, update, received, mean_distance(params.flat, models))

    return get_full_model(learner, state.params, me.data.train)
