"""The updates that an attacker observes, extracted from the messages in one party's view.

Attacks read nothing else, so they succeed only where the plan actually reveals an update.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias, final

import numpy as np

from hansa.aggregation.contributions import Coded, Contribution
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.pipeline import Expected, Pipeline
from hansa.core.protocol import NOTHING, Aggregation, View
from hansa.core.rng import Key
from hansa.core.tensor import Array


@final
@dataclass(frozen=True)
class ObservedUpdate:
    """An observed update: one party's, or the mean of several.

    Args:
        parties: the parties whose examples produced it.
        round: the round number.
        params: the model from which local training started.
        delta: the change in the trainable parameters, shape (trained,).
        examples: the number of examples that produced it.
    """

    parties: tuple[str, ...]
    round: int
    params: Params
    delta: Array
    examples: int

    def slopes(self) -> dict[str, Array]:
        """Return the pseudo-gradient ``-delta`` by tensor name.

        Its scale is unknown: it depends on clipping, the learning rate and the number of local steps.
        """
        layout = self.params.layout
        gradient = np.zeros(layout.size, self.delta.dtype)
        gradient[: layout.trained] = -self.delta
        return {name: view for name, view in layout.views(gradient).items() if name not in layout.buffers}


@final
@dataclass(frozen=True)
class Knowledge:
    """The attacker's auxiliary knowledge.

    Args:
        learner: the plan's learner.
        shape: the shape of one example.
        labels: the examples' labels, as recovered from the last layer; None if unknown.
    """

    learner: Learner
    shape: tuple[int, ...]
    labels: Array | None = None


Inversion: TypeAlias = Callable[[ObservedUpdate, Knowledge, Key], Array]
"""A gradient inversion attack. Given an update, auxiliary knowledge and a random key, it returns candidate
reconstructions, shape (candidates, \\*shape).
"""


def single_updates(
    view: View, models: Mapping[int, Params], aggregation: Aggregation[Any, Any]
) -> list[ObservedUpdate]:
    """Return the individual updates in a view. There are none under secure aggregation.

    Args:
        view: the aggregator's view.
        models: the global model sent in each round.
        aggregation: the plan's aggregation; anyone who has the plan can decode its codec.
    """
    pipeline = aggregation if isinstance(aggregation, Pipeline) else None
    updates = []
    for sender, message in view.messages:
        if not isinstance(message, Contribution | Coded) or message.round not in models:
            continue

        params = models[message.round]
        delta = _decode_contribution(message, params, pipeline)[: params.layout.trained]
        updates.append(
            ObservedUpdate(
                parties=(sender,),
                round=message.round,
                params=params,
                delta=delta,
                examples=max(1, round(message.weight)),
            )
        )

    return updates


def _decode_contribution(message: Contribution | Coded, params: Params, pipeline: Pipeline | None) -> Array:
    """Decode a contribution and undo its projections, returning a full-length vector."""
    layout = params.layout
    projections = () if pipeline is None else pipeline.projections

    # The vector's length before each projection, and after the last.
    input_lengths = []
    length = layout.trained
    for stage in projections:
        input_lengths.append(length)
        length = stage.length(length)

    if isinstance(message, Contribution):
        delta = message.delta.array - params.flat if message.is_model else message.delta.array
    else:
        assert pipeline is not None
        n_statistics = layout.size - layout.trained
        size = length + n_statistics
        if pipeline.adaptive is not None:
            size += 1  # An adaptive stage appends one scalar to the trainable coordinates.
        expected = Expected(size, layout.dtype, n_statistics, message.round, layout)
        delta = pipeline.decoded(message.parts, expected).array

    # Drop everything that follows the trainable coordinates, and undo the projections from the last to the first.
    delta = delta[:length]
    for stage, input_length in zip(reversed(projections), reversed(input_lengths), strict=True):
        delta, _ = stage.restore(delta, input_length, message.round, NOTHING)
    return delta
