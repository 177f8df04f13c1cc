"""Exact FedAvg with a single client: the client sends its trained model instead of the update.

In floating point, ``w0 + (w - w0)`` can differ from ``w`` in the last bit, and an adaptive optimizer such as Adam
amplifies that by orders of magnitude in the next round. A one-client run is how users check a migration against their
centralized program, so it must not round. The model has the size and dtype of the update, and reveals no more.

The server requests the model through a hint in the task, and the client marks its answer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.aggregation.contributions import Contribution
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.core.capabilities import Feature, get_capabilities
from hansa.core.learner import Learner, LocalWork, has_local_statistics
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Tensor, dtype_of
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, fedavg_step
from hansa.horizontal.engine.local_training import train

_HINT: Final = "send_model"
MODEL_REQUEST: Final[Mapping[str, Tensor]] = {_HINT: Tensor(np.ones(1, np.uint8))}
"""The hint with which the server asks for the trained model."""


def can_send_model(algorithm: Algorithm, learner: Learner, aggregation: Aggregation[Any, Any], params: Params) -> bool:
    """Return whether the learner can return its model, and no hook or stage reads the update."""
    return (
        isinstance(aggregation, WeightedMean)
        and algorithm == Algorithm(fedavg_step)
        and Feature.RETURNS_MODEL in get_capabilities(learner).features
        and not has_local_statistics(learner, params)
    )


def is_model_requested(hints: Mapping[str, Tensor]) -> bool:
    """Return whether a task's hints ask for the trained model."""
    return _HINT in hints


async def send_model(algorithm: Algorithm, learner: Learner, me: Party, server: str, local: ClientRound) -> None:
    """Train, and send the resulting model. Requires :func:`can_send_model`."""
    work = LocalWork(round=local.round, returns_model=True)
    result, _ = await train(replace(algorithm, work=lambda _: work), learner, me, local)
    model = result.delta.cast(dtype_of(local.params.layout.dtype))
    await me.send(server, Contribution(local.round, model, result.weight, result.scalars, is_model=True))
