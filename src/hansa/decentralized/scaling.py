"""The peers' agreement on the scales of a table's columns, since models can be averaged only if they take the same inputs.

Every peer sends its moments to the first peer of the roster, which adds them up and sends the total back.
"""

from __future__ import annotations

import numpy as np

from hansa.aggregation import mean
from hansa.aggregation.statistics.agreed_scaling import ScalingAgreement, SiteMoments, can_scale
from hansa.core.learner import Learner
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import RunError


async def make_scaled_model(protocol: Protocol, learner: Learner, me: Party, rng: Key) -> Params:
    """Return the initial model with the scaling that the plan asks for, which is the same at every peer.

    Raises:
        RunError: the first peer did not send the total.
    """
    agreement = ScalingAgreement(protocol, learner, mean())
    params = agreement.init_model(me, rng, me.data.train)
    if not can_scale(params, me.data.train):
        return params

    total = await _add_moments(agreement, me) if protocol.scaling_request.reads_rows else np.zeros(0)
    scaled, _ = agreement.attach(me, params, total[None], me.data.train)
    if scaled.layout.scaling:
        me.compare_with_pooled(Scaling.of(scaled))
    return scaled


async def _add_moments(agreement: ScalingAgreement, me: Party) -> Array:
    """Return the total of the moments that reach the first peer in time."""
    first, *others = me.roster["peer"]
    features = me.data.train.shape[0]

    if me.name == first:
        reports = await agreement.receive_reports(me, others, features)
        total = sum(reports, start=agreement.measure(me))
        await broadcast(me, others, SiteMoments(0, Tensor(total)))
        return total

    # The first peer may itself wait a whole timeout for a third one, so a peer waits twice.
    await agreement.contribute(me, first)
    totals = await agreement.receive_reports(me, [first], features, timeouts=2)
    if not totals:
        raise RunError(
            f"{first} did not send the scales of the columns",
            party=me.name,
            remedy="check that it is running, or raise the deadline",
        )
    return totals[0]
