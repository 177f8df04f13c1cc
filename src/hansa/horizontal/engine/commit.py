"""Derives a client's state from its update as the server will decode it, for algorithms with :attr:`Algorithm.commit`.

In an algorithm such as SCAFFOLD, the server's state must stay the mean of the clients' states, and the server can update it
only from what it receives. Clipping and compression change an update on its way. If a client advanced its state by the update
that it computed, the two sides would drift further apart in every round. So the client runs its stages first, works out what
the server will decode, and commits that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from hansa.core.extra_tensors import WithExtras
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.learner import Learner
from hansa.core.party import Party
from hansa.core.pipeline import Pipeline
from hansa.core.pipeline.tracking import UpdateTracker
from hansa.core.protocol import Aggregation, RoundContext, StageState
from hansa.core.update import Update
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Slots
from hansa.horizontal.engine.local_tensors import expand_vector


class PendingContribution(msgspec.Struct, frozen=True):
    """A contribution that has not left the client yet.

    Args:
        client_state: the state to save before it does.
        send: contributes it, and returns the next state of the aggregation's stages.
    """

    client_state: Slots
    send: Callable[[], Awaitable[StageState]]


def prepare_contribution(
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    context: RoundContext,
    local: ClientRound,
    value: Update | WithExtras,
    client_state: Slots,
    stage_state: StageState,
) -> PendingContribution:
    """Return the client's state after ``algorithm.commit``, and the means to send its update.

    Args:
        algorithm, learner, aggregation, me, server, context, local: the components and inputs of the round.
        value: the update from the algorithm's ``report``, without local tensors, and any extra tensors.
        client_state: the state that ``report`` returned.
        stage_state: the state of the aggregation's stages from the previous round.
    """
    assert algorithm.commit is not None, "checked by the caller"

    tracker = UpdateTracker(algorithm.update_tracking)
    if isinstance(aggregation, Pipeline):
        # `prepare` runs the client stages through the tracker, which records what each of them does to the update.
        prepared = aggregation.prepare(me, context, value, stage_state, tracker)
        send = partial(aggregation.send, me, server, prepared)
    else:
        # Without stages the tracker stays empty, and `compute_sent` returns the update as it is.
        send = partial(aggregation.contribute, me, server, context, value, stage_state)

    update = value.value if isinstance(value, WithExtras) else value
    decoded = tracker.compute_sent(update)

    # Local tensors were cut out of the update. The algorithm expects the whole model's layout, so they return as zeros.
    sent = expand_vector(decoded, context)

    # A frozen tensor's update is zero, but noise or a sketch can make it nonzero. The server resets it to zero before its
    # step, so the client must do the same.
    frozen = FrozenTensors.of(learner, algorithm.derived_layers)
    sent = frozen.zero(sent, local.params.layout, local.round)

    return PendingContribution({**client_state, **algorithm.commit(local, sent)}, send)
