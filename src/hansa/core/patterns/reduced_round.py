"""A round in which the aggregation sees only part of the model."""

from __future__ import annotations

from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Array


class ReducedContext(RoundContext, frozen=True, kw_only=True):
    """A context whose ``params`` are the elements of ``model`` that ``is_sent`` marks."""

    model: Params
    is_sent: Array


def get_whole_model(context: RoundContext) -> Params:
    """Return the round's global model, including the tensors that are not aggregated."""
    return context.model if isinstance(context, ReducedContext) else context.params
