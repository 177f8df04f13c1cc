"""A party's model update, and its typed states along an aggregation pipeline.

A learner returns an :class:`Update`. Clipping makes it :class:`Bounded`, which limits one party's influence, and a DP
mechanism makes an aggregate :class:`Noised`. Only the stage that does the work constructs the next type, so a type
checker rejects a pipeline that skips a step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias, TypeVar

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor, is_half

UNREACHED_CLIP_NORM: Final = 1e12
"""The clip norm of the default secure sum. The sum rejects an update long before that, so none is ever scaled down."""


class Update(msgspec.Struct, frozen=True, gc=False):
    """One party's model update. It is immutable; ``msgspec.structs.replace`` returns a changed copy.

    Args:
        delta: new minus old parameters, shape (size,); ``delta.array`` is the NumPy array.
        weight: the update's weight in an example-weighted average: the number of training examples.
        scalars: values averaged with the update (``loss``, ``steps``, ...).
    """

    delta: Tensor
    weight: float
    scalars: Mapping[str, float]


def sanitize_update(update: Update, scalars: Sequence[str]) -> Update:
    """Return an update for a DP pipeline: no stage rejects it, and only its delta depends on the party's data.

    A diverged delta becomes zero: an aggregator could craft a model that diverges only on certain examples, and a
    withdrawal would reveal them. No noise covers the weight and the ``scalars``, so they become constants.

    >>> clean = sanitize_update(Update(Tensor(np.array([1.0, np.nan])), 50.0, {"loss": np.inf}), ["loss"])
    >>> clean.delta.array.tolist(), clean.weight, clean.scalars
    ([0.0, 0.0], 1.0, {'loss': 0.0})
    """
    delta = update.delta if update.delta.finite() else Tensor(np.zeros_like(update.delta.array))
    return Update(delta, 1.0, dict.fromkeys(scalars, 0.0))


class Bounded(msgspec.Struct, frozen=True, gc=False):
    """An update with L2 norm at most ``bound``, excluding running statistics. Only ``clip`` constructs it.

    Running statistics are the elements after :attr:`hansa.core.params.Layout.trained`. A stage that needs every element
    bounded, such as a DP mechanism, checks the layout of the round's ``params`` and needs them constant or local.

    A secure sum sets ``rounding_seed`` if it does not round the update with the party's secret seed.
    """

    update: Update
    bound: float
    rounding_seed: bytes = b""


def reclip_half(value: Bounded, statistics: int) -> Bounded:
    """Return a 16-bit update as float32 within its bound, excluding the last ``statistics`` elements.

    Rounding a clipped update to bfloat16 can lengthen it by 0.4%, which DP noise and norm proofs do not allow for.
    """
    update = value.update
    if not is_half(update.delta.dtype):
        return value

    delta = Tensor(update.delta.array)
    size = update.delta.shape[0] - statistics
    norm = delta.norm(size)
    if norm > value.bound:
        delta = delta.scaled(value.bound / norm, size)

    return Bounded(Update(delta, update.weight, update.scalars), value.bound)


class Randomized(msgspec.Struct, frozen=True, gc=False):
    """An update that already carries all its local DP noise. Only local mechanisms construct it."""

    update: Update


V = TypeVar("V", Update, Bounded, Randomized)


class Encoded[V: (Update, Bounded, Randomized)](msgspec.Struct, frozen=True, gc=False):
    """An update that only its codec can decode. The type argument is the type before encoding."""

    parts: Mapping[str, Tensor]
    weight: float
    scalars: Mapping[str, float]


class Mixed(msgspec.Struct, frozen=True, gc=False):
    """An update that the aggregator mixes with others before comparing them. Only mixing stages construct it.

    Args:
        value: the party's own update, as sent.
    """

    value: Update | Bounded | Randomized | Encoded[Any]


class Discretized(msgspec.Struct, frozen=True, gc=False):
    """An integer-quantized update with its party's share of the DP noise. Only distributed mechanisms construct it.

    Args:
        codes: int32, shape (size,). The mechanism's codec decodes their sum.
    """

    codes: Tensor


@dataclass(frozen=True, slots=True)
class Mean[U]:
    """The average of a round's contributions.

    Args:
        delta: the averaged update, shape (size,). The receiver may overwrite it.
        weight: the sum of the weights.
        count: the number of contributors.
        scalars: the averaged scalars.
        bound: the L2 bound on every contribution, excluding running statistics; None if the plan sets none.
        share: the maximum weight of one party in the mean, derived from the plan and never from received messages;
            None if unbounded.
        is_model: whether ``delta`` is the trained model of a run's only client, not an update.
        extras: the sum or mean of each of the algorithm's extra tensors by name, in float64.
        is_partial: whether a projection left out some coordinates in this round. Their zeros say nothing about the updates.
    """

    delta: Array
    weight: float
    count: int
    scalars: Mapping[str, float]
    bound: float | None = None
    share: float | None = None
    is_model: bool = field(default=False, kw_only=True)
    extras: Mapping[str, Array] = field(default_factory=dict, kw_only=True)
    is_partial: bool = field(default=False, kw_only=True)

    @property
    def divisor(self) -> int:
        """The number that the sum was divided by. Under DP it comes from the plan: the true count could leak the cohort."""
        return self.count if self.share is None else round(1 / self.share)


@dataclass(frozen=True, slots=True)
class Noised:
    """An aggregate that has passed a DP mechanism. Only mechanisms construct it."""

    mean: Mean[Bounded] | Mean[Encoded[Bounded]]


def get_mean(aggregate: Mean[Any] | Noised) -> Mean[Any]:
    """Return the mean of an aggregate, which a DP mechanism may have wrapped in :class:`Noised`."""
    return aggregate.mean if isinstance(aggregate, Noised) else aggregate


class Credit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One party's contribution value for a round.

    Args:
        value: the party's contribution, in the unit of the plan's attribution method.
        error: the standard error of a permutation-sampling estimate; 0 if nothing was sampled.
    """

    value: float
    error: float = 0.0


Seen: TypeAlias = dict[tuple[str, ...], tuple[Array, float]]
"""The vectors that an aggregator saw in a round, with their weights, keyed by the party or group behind each."""
