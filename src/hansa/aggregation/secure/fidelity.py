"""How a secure mean differs from ``mean()``: by fixed-point rounding, and by the clients' weights.

With clip norm C and scale s (:mod:`hansa.aggregation.secure.fixed_point`), each of m clients rounds a coordinate by less
than C / s, with a standard deviation of at most C / (2 s). Their sum is divided by W = sum_i w_i, so the mean has

    |error| < m C / (s W)        std(error) <= sqrt(m) C / (2 s W)

W = m for uniform weights, and W = sum_i min(examples_i / max_weight, 1) otherwise.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from decimal import ROUND_CEILING, Context
from typing import Any, Final

import numpy as np

from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.core.pipeline import Adaptive, Codec, Projection
from hansa.core.round_notes import Topic
from hansa.core.tensor import Array

_MAX_HARMLESS_RATIO: Final = 0.1
"""The ratio of the rounding noise to the mean update, per coordinate, above which a round gets a note."""
_NEGLIGIBLE: Final = 1e-6
"""Noise below this fraction of the parameters is harmless even if the updates are smaller still, as at convergence."""
_LOW_MEAN_WEIGHT: Final = 0.1
"""Below this mean weight, ``max_weight`` is so far above the clients' sizes that the note advises lowering it."""


def describe_rounding(
    bits: int,
    parties: int | None,
    max_weight: float | None,
    before: Sequence[Any],
    choose_range: Callable[[float], float],
) -> str:
    """Return the bound on the rounding error for ``hansa explain``; empty if a noise stage does the rounding.

    Args:
        bits, max_weight: the settings of the secure sum.
        parties: the number of summands, if known.
        before: the pipeline's client stages.
        choose_range: returns the sum's fixed-point range for a clip norm.
    """
    if any(isinstance(stage, Codec) for stage in before):
        return ""

    clip_norm: float | None = None
    for stage in before:
        clip_norm = stage.bound_after(clip_norm)

    # Start from 1 / s, the error for a clip norm of 1.
    if parties:
        max_error = 1 / FixedPoint(bits, parties).steps
    else:
        # For n parties 1 / s < n / 2^(bits - 1) * 257 / 256, because s >= 256.
        max_error = 257 / 256 / 2 ** min(bits - 1, 62)

    # The bound is a number times the quantities that are not known before the run.
    unknown_factors = []
    if clip_norm is None or any(isinstance(stage, Adaptive) for stage in before):
        unknown_factors.append("the round's clip norm")
    else:
        max_error *= choose_range(clip_norm)
    if not parties:
        unknown_factors.append("the number of parties")
    if max_weight is not None and bits == 64:
        # A sum of 64 bits has a built-in cap in place of the user's `max_weight`. No party reaches it.
        max_error *= max_weight
        unknown_factors.append("1 / the mean of their example counts")
    elif max_weight is not None:
        unknown_factors.append(f"{max_weight:g} / the mean of their capped example counts")

    # The two digits that are shown are rounded up, so that they remain an upper bound.
    shown_error = Context(prec=2, rounding=ROUND_CEILING).create_decimal(max_error)
    factors = [f"{float(shown_error):g}", *unknown_factors]

    is_compressed = any(isinstance(stage, Projection) for stage in before)
    mean = "a compressed mean" if is_compressed else "a mean"
    if parties:
        mean += f" over {parties} parties"

    return f"Fixed-point rounding changes each coordinate of {mean} by less than {' times '.join(factors)}"


def describe_weights(max_weight: float | None) -> str:
    """Return how the clients' weights differ from those of ``mean()``."""
    if max_weight is None:
        return "all parties have equal weight, whereas mean() weights them by their number of examples"
    return f"a party's weight is its number of examples capped at {max_weight:g}, whereas mean() has no cap"


def note_coarse_rounding(
    delta: Array, params: Array, std: float, bits: int, bound: float, mean_weight: float
) -> dict[str, str]:
    """Return a round's note if the rounding noise is large beside the mean update, naming the settings to change.

    Args:
        delta: the decoded mean, without running statistics.
        params: the round's model.
        std: the bound on the standard deviation of the rounding error.
        bits, bound: the bit width and the clip norm.
        mean_weight: the clients' mean weight W / m, at most 1. A small one wastes most of the fixed-point range.
    """
    if not delta.size:  # the clients send only extra tensors
        return {}

    # Coordinates that no client trains are encoded exactly, and must not dilute the signal.
    signal = _rms(delta, int(np.count_nonzero(delta)))
    if std <= _MAX_HARMLESS_RATIO * signal or std <= _NEGLIGIBLE * _rms(params, params.size):
        return {}

    remedies = []
    has_max_weight_setting = bits <= 32  # A sum of 64 bits has a built-in cap instead.
    if has_max_weight_setting and mean_weight < _LOW_MEAN_WEIGHT:
        remedies.append("lower max_weight to the largest party's number of examples")
    remedies.append(f"lower clip_norm from {bound:g} towards the norm of an update")
    if bits < 32:
        remedies.append("set bits = 32")
    return {
        Topic.ROUNDING: f"the fixed point is too coarse for these updates, with noise of up to {std:.2g} per coordinate"
        f" beside a mean update of {signal:.2g}: {', or '.join(remedies)}"
    }


def _rms(values: Array, count: int) -> float:
    """Return the root mean square of ``values``, averaged over ``count`` elements."""
    return math.sqrt(float(np.einsum("i,i", values, values, dtype=np.float64)) / max(count, 1))
