"""Unbiased stochastic quantization (QSGD), with an optional random rotation.

Each bucket of 512 coordinates is scaled by its largest magnitude m. With s = max(1, 2^bits - 2) steps:

    encode   c_j = floor((x_j / m + 1) s / 2 + u_j),    u_j uniform in [0, 1)
    decode   (2 c_j / s - 1) m

Levels are packed at a fixed width, without QSGD's Elias coding.

Sources: Alistarh, Grubic, Li, Tomioka and Vojnovic, "QSGD: Communication-Efficient SGD via Gradient Quantization and
Encoding", NeurIPS 2017, section 3.1 (stochastic rounding) and section 4 (buckets with max scaling); Suresh, Yu, Kumar
and McMahan, "Distributed Mean Estimation with Limited Communication", ICML 2017, section 3 (rotation).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.compression import hadamard
from hansa.aggregation.compression.error_feedback import (
    BUCKET,
    bound_after,
    build_encoded,
    expand_buckets,
    finish_decoding,
    read_part,
    read_scales,
    split_update,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import Codec, Expected, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Encoded, V
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel("Quantization gives no privacy. The aggregator reads every party's quantized update.")

_BUCKETS_PER_CHUNK: Final = 64
"""Buckets quantized at a time, so that the intermediate arrays stay in the CPU cache."""
_CHUNK: Final = _BUCKETS_PER_CHUNK * BUCKET
"""The same in coordinates."""
_BIT_VALUES: Final = (1 << np.arange(16)).astype(np.uint16)[:, None]
"""The value of each bit of a code, as a column."""


@final
@dataclass(frozen=True)
class Quantize(Codec[V, Encoded[V]]):
    """Unbiased stochastic quantization (QSGD). See :func:`quantize`."""

    bits: int = 8
    rotate: bool = False

    ordering_hint: ClassVar[str] = "it quantizes an individual party's update"
    effect: ClassVar[str] = (
        "each coordinate is quantized to {bits} bits with stochastic rounding, which may push the norm above a clip bound"
    )

    @property
    def sparsifies(self) -> bool:
        """Whether most coordinates round to 0, in positions that differ between clients."""
        return self.bits == 2 and not self.rotate

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 1 <= self.bits <= 16:
            raise ConfigError(f"quantize: bits must be from 1 to 16, not {self.bits}")

    def facts(self) -> StageFacts:
        return replace(super().facts(), sparsifies=self.sparsifies)

    @property
    def steps(self) -> int:
        """The number of quantization intervals. It is even, so that 0 is a level, except with one bit."""
        return max(1, (1 << self.bits) - 2)

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        # Each coordinate's error is below one step, which is 2 / steps times the largest magnitude in its bucket.
        return bound_after(before, 1 + 2 / self.steps * math.sqrt(BUCKET))

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        trained, statistics = split_update(value, context, NOTHING)
        if self.rotate:
            trained = hadamard.rotate(trained, _derive_rotation_key(context.occasion.round))

        bucket_starts = np.arange(0, trained.size, BUCKET)
        max_abs = np.maximum.reduceat(np.abs(trained), bucket_starts).astype(np.float32)
        codes = self._round_stochastically(trained, max_abs, context.draws.public.generator())
        parts = {"codes": Tensor(pack_codes(codes, self.bits)), "scales": Tensor(max_abs)}
        return build_encoded(value, parts, statistics, context), NOTHING

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        size = expected.trained
        steps = self.steps
        max_abs = read_scales(parts, size)

        bytes_per_plane = math.ceil(size / 8)
        planes = read_part(parts, "codes", np.dtype(np.uint8), self.bits * bytes_per_plane)
        codes = unpack_codes(planes, self.bits, size)
        if codes.max() > steps:
            raise ValueError(f"quantization level out of range: got {codes.max()}, the maximum is {steps}")

        trained = (codes * np.float32(2 / steps) - np.float32(1)) * expand_buckets(max_abs, size)
        if self.rotate:
            trained = hadamard.restore(trained, _derive_rotation_key(expected.round))

        return finish_decoding(trained, parts, expected)

    def _round_stochastically(self, values: Array, max_abs: Array, rng: np.random.Generator) -> Array:
        """Return each value's stochastically rounded level, from 0 to :attr:`steps`."""
        half = self.steps / 2
        codes = np.empty(values.size, np.uint16)
        factors = np.divide(half, max_abs, out=np.zeros(max_abs.size), where=max_abs > 0)
        for first_bucket in range(0, max_abs.size, _BUCKETS_PER_CHUNK):
            end_bucket = first_bucket + _BUCKETS_PER_CHUNK
            span = slice(first_bucket * BUCKET, end_bucket * BUCKET)
            chunk = values[span]

            # This computes (x / m + 1) s / 2 + u in place. Storing it as an integer takes the floor.
            levels = expand_buckets(factors[first_bucket:end_bucket], chunk.size)
            levels *= chunk
            levels += half
            levels += rng.random(chunk.size)
            codes[span] = levels.clip(0.0, float(self.steps), out=levels)

        return codes


def quantize(bits: int = 8, *, rotate: bool = False) -> Codec[V, Encoded[V]]:
    """Quantize each coordinate to ``bits`` bits with stochastic rounding (QSGD).

    *Guarantees*: decoding is unbiased. A coordinate's error is below one step, ``m / (2**(bits - 1) - 1)``, where ``m``
    is the largest magnitude in its bucket of 512; with one bit it is below ``2 m``. The aggregator therefore relaxes a
    preceding clip bound: by a fifth with 8 bits, and to 4.3 times the bound with 4 bits.

    ==================  ===================================================================
    values              result
    ==================  ===================================================================
    zero                stays zero, unless ``bits`` is 1 or ``rotate`` is set
    running statistics  sent uncompressed
    NaN or infinite     ``NonFinite``; the party withdraws from the round
    ==================  ===================================================================

    >>> import hansa as hs
    >>> pipeline = hs.quantize(8) | hs.mean()

    Args:
        bits: bits per coordinate, 1 to 16. One float32 scale per 512 coordinates is sent as well.
        rotate: whether to apply a randomized Hadamard transform first. It reduces the error at low bit widths when a
            few coordinates dominate.

    Raises:
        ConfigError: ``bits`` is out of range.
    """
    return Quantize(bits, rotate)


def pack_codes(codes: Array, bits: int) -> Array:
    """Pack ``bits``-bit codes into bytes as bit planes, least significant plane first.

    >>> pack_codes(np.array([1, 2, 3], np.uint16), 2).tolist()
    [160, 96]
    """
    planes = np.empty((bits, math.ceil(codes.size / 8)), np.uint8)
    for start in range(0, codes.size, _CHUNK):
        is_set = (codes[start : start + _CHUNK] & _BIT_VALUES[:bits]).astype(np.bool_)
        planes[:, start // 8 : (start + _CHUNK) // 8] = np.packbits(is_set, axis=1)
    return planes.ravel()


def unpack_codes(planes: Array, bits: int, size: int) -> Array:
    """Invert :func:`pack_codes`, returning ``size`` codes as ``uint16``."""
    planes = planes.reshape(bits, -1)
    codes = np.empty(size, np.uint16)
    for start in range(0, size, _CHUNK):
        chunk = codes[start : start + _CHUNK]
        digits = np.unpackbits(planes[:, start // 8 : (start + _CHUNK) // 8], axis=1, count=chunk.size)
        np.bitwise_or.reduce(digits * _BIT_VALUES[:bits], axis=0, out=chunk)
    return codes


def _derive_rotation_key(round: int) -> Key:
    """Derive the round's public rotation key, which clients and the aggregator compute independently."""
    return Key.root(round).child("quantize/rotation")
