"""The values that are summed beside the clipped update: scalars such as the loss, and the model's running statistics.

They fill the 64-bit words after the count and the weight. If there are any, those words are

    (absent, w_i * scalars_i, w_i * statistics_i)

in the :mod:`wide encoding <hansa.aggregation.secure.wide_encoding>`. ``absent`` is a random word if the client has no
loss in range, and 0 otherwise, so its sum shows that the mean loss is unknown, but not how many clients caused that.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.aggregation.clipping import read_slice
from hansa.aggregation.secure.fixed_point import BLOCK
from hansa.aggregation.secure.wide_encoding import LIMBS, MAX_MAGNITUDE, decode_wide, encode_wide, split_limbs
from hansa.core.learner.script_reports import FROZEN_SCALARS
from hansa.core.params import Layout
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Array, is_half
from hansa.core.update import Update
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError, NonFinite

MAX_TABLE_SIZE: Final = 4096
"""Larger buffers of two or more dimensions are taken to be constant tables, as each summed element costs 72 bytes."""


def get_summed_layout(context: RoundContext) -> Layout | None:
    """Return the model's layout if its buffers are aggregated in this round; None if it has none or they stay local."""
    layout = context.params.layout
    return layout if layout.trained < layout.size and not context.still else None


def locate_statistics(layout: Layout | None) -> Array:
    """Return the negative indices, from the end of an update, of the buffer elements that are summed."""
    if layout is None:
        return np.zeros(0, np.int64)

    spans = []
    for name, shape, start, end in zip(layout.names, layout.shapes, layout.offsets, layout.offsets[1:], strict=False):
        if name in layout.buffers and not _is_table(shape):
            spans.append(np.arange(start, end))
    return np.concatenate([np.zeros(0, np.int64), *spans]) - layout.size


def count_side_words(scalars: Sequence[str], layout: Layout | None) -> int:
    """Return the length of the result of :func:`encode_side_values`."""
    count = len(scalars) + locate_statistics(layout).size
    if count == 0:
        return 0
    return 1 + LIMBS * count


def read_side_values(update: Update, scalars: Sequence[str], layout: Layout | None) -> tuple[list[float], bool]:
    """Return a client's scalars followed by its running statistics, and whether its loss is absent.

    Raises:
        ConfigError: training changed a buffer that is too large to be summed.
        NonFinite: a value is not finite, or one that the training depends on is out of range.
    """
    statistics = []
    if layout is not None:
        count = layout.size - layout.trained  # compression and algorithms change only the part before the buffers
        dtype = np.float32 if is_half(update.delta.dtype) else update.delta.dtype
        buffers = read_slice(update.delta, update.delta.shape[0] - count, np.empty(count, dtype))
        _require_constant_tables(buffers, layout)
        statistics = buffers[locate_statistics(layout)].tolist()

    # The loss is only reported, so one that is missing or too large may be left out.
    values = update.scalars
    loss = values.get("loss", MAX_MAGNITUDE)  # A missing loss is treated as one that is too large.
    is_loss_absent = "loss" in scalars and MAX_MAGNITUDE <= abs(float(loss)) < math.inf
    if is_loss_absent:
        values = {**values, "loss": 0.0}

    try:
        side = [float(values.get(name, 0.0) if name in FROZEN_SCALARS else values[name]) for name in scalars]
    except KeyError as missing:
        raise ConfigError(
            f"the algorithm needs the client scalar {missing}; have the learner or the hook report put it into"
            " Update.scalars"
        ) from None

    side += statistics
    for index, value in enumerate(side):
        if not abs(value) < MAX_MAGNITUDE:
            what = f"the scalar {scalars[index]!r}" if index < len(scalars) else "a running statistic"
            raise NonFinite(
                f"{what} is {value:.3g}, but secure aggregation supports values only up to {MAX_MAGNITUDE:.2g}",
                remedy="scale the data or lower the learning rate",
            )

    return side, is_loss_absent


def encode_side_values(
    update: Update, weight: float, scalars: Sequence[str], layout: Layout | None, parties: int, seed: bytes
) -> Array:
    """Encode a client's weighted scalars and running statistics as ``uint64``; see :func:`read_side_values` for errors."""
    side, is_loss_absent = read_side_values(update, scalars, layout)
    if not side:
        return np.zeros(0, np.uint64)

    absent = np.zeros(1, np.uint64)
    if is_loss_absent:
        absent = np.frombuffer(keystream(subkey(seed, "absent"), 8), "<u8")

    return np.concatenate([absent, encode_wide(weight * np.array(side), parties, subkey(seed, "carries"))])


def sum_side_values(sides: Sequence[list[float]], weights: Sequence[float], is_loss_absent: bool) -> Array:
    """Return words that decode exactly as the sum of :func:`encode_side_values` over several clients does.

    They lack the random terms, which only hide single clients' values and do not reach the decoded result.

    Args:
        sides, weights: each client's values from :func:`read_side_values`, and its weight.
        is_loss_absent: whether the loss of any client is absent.
    """
    if not sides[0]:
        return np.zeros(0, np.uint64)

    total = np.zeros(1 + LIMBS * len(sides[0]), np.int64)
    total[0] = is_loss_absent

    clients_per_block = max(1, BLOCK // total.size)
    for start in range(0, len(sides), clients_per_block):
        clients = slice(start, start + clients_per_block)
        weighted = np.array(weights[clients], np.float64)[:, None] * np.array(sides[clients])
        total[1:] += split_limbs(weighted).reshape(len(weighted), -1).sum(axis=0)

    return total.view(np.uint64)


def decode_side_values(sums: Sequence[Array], weight: float, scalars: Sequence[str]) -> tuple[dict[str, float], Array]:
    """Return the mean scalars and running statistics, given each group's summed words and the total weight."""
    means = np.sum([decode_wide(words[1:]) for words in sums], axis=0) / weight
    values = dict(zip(scalars, means[: len(scalars)].tolist(), strict=True))
    if any(words[:1].any() for words in sums):  # some client's loss was absent
        values.pop("loss", None)
    return values, means[len(scalars) :]


def _is_table(shape: tuple[int, ...]) -> bool:
    """Return whether a buffer of this shape is taken to be constant, and is left out of the sum."""
    return len(shape) > 1 and int(np.prod(shape)) > MAX_TABLE_SIZE


def _require_constant_tables(buffers: Array, layout: Layout) -> None:
    """Check that every table is 0 in ``buffers``, which is the part of an update after the trainable parameters."""
    for name, shape, start, end in zip(layout.names, layout.shapes, layout.offsets, layout.offsets[1:], strict=False):
        if name not in layout.buffers or not _is_table(shape):
            continue

        change = buffers[start - layout.trained : end - layout.trained]
        if change.any():
            raise ConfigError(
                f"training changes the buffer {name!r} of shape {shape}, but secure aggregation averages only buffers"
                f" of one dimension or at most {MAX_TABLE_SIZE} elements; flatten it, or set the learner's"
                " buffers = 'local'"
            )
