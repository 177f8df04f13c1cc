"""Removal of the tensors whose role is local from updates, so that they are not sent, compressed or noised.

The aggregation sees a model without them, and the server restores zeros in their place. An algorithm's own personal
layers, such as FedPer's head, stay in the update as zeros.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import numpy as np
from msgspec.structs import asdict

from hansa.aggregation.compression.downlink import hash_model
from hansa.core.learner import Learner
from hansa.core.model.roles import list_local
from hansa.core.params import Params
from hansa.core.patterns.reduced_round import ReducedContext
from hansa.core.protocol import Collected, RoundContext
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Noised, Update
from hansa.horizontal.engine.algorithm import unwrap_mean
from hansa.horizontal.engine.personal_layers import make_personal_mask

_MODEL_HASH: Final = "whole model"


def omit_local_tensors(context: RoundContext, learner: Learner) -> RoundContext:
    """Return the context for the model without its local tensors.

    Its binding still covers them: inconsistent initial values could otherwise single out one party's update in a sum.
    """
    model = context.params
    layout = context.params.layout
    local = list_local(learner, layout)
    if not local:
        return context

    is_local = make_personal_mask(layout, local, statistics=False)
    if is_local is None or is_local[: layout.trained].all():  # the stages need a trainable tensor
        return context

    sent = layout.without(local)
    told = {**context.told, _MODEL_HASH: Tensor(np.frombuffer(hash_model(model), np.uint8))}
    fields: dict[str, Any] = asdict(context) | {"params": Params(model.flat[~is_local], sent), "told": told}

    return ReducedContext(**fields, model=model, is_sent=~is_local)


def omit_model(context: RoundContext) -> RoundContext:
    """Return the context for an algorithm that sends no model update. Its binding still covers the model."""
    model = context.params
    told = {**context.told, _MODEL_HASH: Tensor(np.frombuffer(hash_model(model), np.uint8))}
    fields: dict[str, Any] = asdict(context) | {"params": Params.of({}, dtype=model.layout.dtype), "told": told}
    return ReducedContext(**fields, model=model, is_sent=np.zeros(model.size, np.bool_))


def reduce_update(update: Update, context: RoundContext) -> Update:
    """Return an update of the whole model without its local tensors."""
    if not isinstance(context, ReducedContext):
        return update

    delta = update.delta.array
    if not context.params.size:
        return Update(Tensor(np.zeros(0, delta.dtype)), update.weight, update.scalars)

    extra_vectors = (delta.size - context.model.size) // context.model.layout.trained
    is_sent = _repeat_mask(context, extra_vectors)
    return Update(Tensor(delta[is_sent]), update.weight, update.scalars)


def expand_vector(vector: Array, context: RoundContext) -> Array:
    """Invert :func:`reduce_update`, with zeros for the local tensors."""
    if not isinstance(context, ReducedContext):
        return vector
    if not vector.size:
        return np.zeros(context.model.size, vector.dtype)

    extra_vectors = (vector.size - context.params.size) // context.params.layout.trained
    is_sent = _repeat_mask(context, extra_vectors)
    whole = np.zeros(is_sent.size, vector.dtype)
    whole[is_sent] = vector
    return whole


def expand_aggregate(collected: Collected[Any], context: RoundContext) -> Collected[Any]:
    """Return the aggregate of reduced updates as one of the whole model."""
    if not isinstance(context, ReducedContext):
        return collected

    mean = unwrap_mean(collected)
    value = collected.value
    mean = replace(mean, delta=expand_vector(mean.delta, context))
    return replace(collected, value=replace(value, mean=mean) if isinstance(value, Noised) else mean)


def _repeat_mask(context: ReducedContext, extra_vectors: int) -> Array:
    """Return ``is_sent`` for an update with further vectors of the trainable size, such as a control variate."""
    trainable_is_sent = context.is_sent[: context.model.layout.trained]
    return np.concatenate([np.tile(trainable_is_sent, extra_vectors), context.is_sent])
