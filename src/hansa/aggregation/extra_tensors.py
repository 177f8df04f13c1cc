"""The encoding of an extra tensor at a client, and its validation at a server that receives it in plaintext.

A client casts the tensor to its dtype, clips it and applies its codec. Under secure aggregation,
:mod:`hansa.aggregation.secure.extra_words` takes over after the clipping.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa.aggregation.clipping import clip_update
from hansa.aggregation.compression.error_feedback import read_part
from hansa.core.extra_tensors import SentExtra, SizedExtra
from hansa.core.params import Layout, Params
from hansa.core.pipeline import Draws, Expected, StageContext
from hansa.core.protocol import NOTHING, RoundContext
from hansa.core.tensor import MAX_NORM, Array, Tensor
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError, MessageError, NonFinite

NORM_TOLERANCE: Final = 1e-4
"""The relative tolerance on an extra's clip norm, for float32 rounding error at an honest client."""
_UNCOMPRESSED: Final = "values"
"""The name of the only part of an extra that has no codec."""


def encode_extra(extra: SizedExtra, tensor: Array, examples: float, draws: Draws) -> SentExtra:
    """Clip and encode one client's value of an extra.

    Args:
        extra: the declaration.
        tensor: the value that the algorithm computed.
        examples: the client's number of examples.
        draws: the codec's randomness.

    Raises:
        ConfigError: the value does not have the declared shape.
        NonFinite: it contains NaN or infinity.
    """
    declared = extra.declared
    if np.shape(tensor) != extra.shape:
        raise ConfigError(
            f"the extra {extra.name!r} has the shape {np.shape(tensor)}, but is declared with {extra.shape}"
        )

    with np.errstate(over="ignore"):
        flat = np.array(tensor, declared.dtype).ravel()
    if not np.isfinite(flat).all():
        raise NonFinite(
            f"the extra {extra.name!r} contains NaN or infinity", remedy="lower the learning rate or check the data"
        )

    # Clipping and codecs work on updates, so the extra is presented to them as the update of a one-tensor model.
    update = Update(Tensor(flat), 1.0, {})
    value: Update | Bounded = update
    if declared.clip is not None:
        value = clip_update(update, declared.clip)
        update = value.update

    if declared.codec is None:
        parts = {_UNCOMPRESSED: update.delta}
    else:
        model = Params(np.zeros_like(flat), _make_layout(extra))
        context = RoundContext(draws.round, draws.party.agreement, model, seconds=0.0)
        encoded, _ = declared.codec.on_client(value, StageContext(context, draws), NOTHING)
        parts = dict(encoded.parts)

    values = _decode(extra, parts, draws.round)
    return SentExtra(extra, parts, values, weight=examples if declared.is_weighted else 1.0)


def read_extra(extra: SizedExtra, parts: Mapping[str, Tensor], round: int) -> Array:
    """Decode and validate a received extra, and return its flat values in float64.

    Raises:
        MessageError: it has the wrong size or dtype, is not finite, or exceeds its clip norm.
    """
    try:
        with np.errstate(over="ignore", invalid="ignore"):  # the values are validated below
            values = _decode(extra, parts, round)
            norm = float(np.linalg.norm(values))
    except (KeyError, ValueError, IndexError) as error:
        raise MessageError(f"an extra {extra.name!r} that cannot be read: {error}") from None

    if not np.isfinite(values).all():
        raise MessageError(f"an extra {extra.name!r} with NaN or infinity")

    bound = _get_bound(extra)
    if norm > bound * (1 + NORM_TOLERANCE):
        raise MessageError(f"an extra {extra.name!r} of norm {norm:.6g}, above the bound {bound:g}")
    return values


def _decode(extra: SizedExtra, parts: Mapping[str, Tensor], round: int) -> Array:
    """Return the flat values in ``parts``, in float64."""
    declared = extra.declared
    if declared.codec is None:
        values = read_part(parts, _UNCOMPRESSED, np.dtype(declared.dtype), extra.size)
    else:
        expected = Expected(extra.size, declared.dtype, round=round, layout=_make_layout(extra))
        values = declared.codec.decode(parts, expected).array

    if values.shape != (extra.size,):
        raise ValueError(f"expected {extra.size} values, got shape {values.shape}")
    return values.astype(np.float64)


def _get_bound(extra: SizedExtra) -> float:
    """Return the largest norm that an honest client's extra can have after decoding."""
    declared = extra.declared
    bound = declared.clip
    if declared.codec is not None:  # rounding can lengthen a clipped vector
        bound = declared.codec.bound_after(bound)
    return MAX_NORM if bound is None else bound


def _make_layout(extra: SizedExtra) -> Layout:
    return Layout(names=(extra.name,), shapes=(extra.shape,), dtype=extra.declared.dtype)
