"""Fixed-point encoding with stochastic rounding, for exact sums modulo 2^bits under secure aggregation.

With n summands, x in [-1, 1] is encoded as floor(x * s + u), where u is uniform in [0, 1) and the scale is
s = floor((2^(bits - 1) - 1) / n). The encoding is unbiased, and a sum of n encodings cannot overflow.

Source: Bonawitz et al., "Federated Learning with Autotuned Communication-Efficient Secure Aggregation", Asilomar 2019,
section 2 (quantization with stochastic rounding, and the bit width of a sum).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import iterate_words

BLOCK: Final = 32_768
"""Elements encoded or decoded per block, so that intermediate values stay in the CPU cache."""


@final
@dataclass(frozen=True, slots=True)
class FixedPoint:
    """A fixed-point encoding of [-1, 1] in which a sum of ``parties`` values cannot overflow.

    >>> code = FixedPoint(16, 2)
    >>> total = code.encode(np.array([0.5, -1.0]), bytes(32)) + code.encode(np.array([0.25, -1.0]), bytes(32))
    >>> code.decode(total).round(4).tolist()
    [0.75, -2.0]

    Args:
        bits: the bit width of the sum, from 8 to 32, or 64. The codes are ``uint32``, or ``uint64`` for 64 bits.
        parties: the maximum number of summands.
    """

    bits: int
    parties: int

    @property
    def steps(self) -> int:
        """The scale s: the integer that encodes 1."""
        if self.bits == 64:  # the spare bit absorbs the rounding of the float64 product x * s
            return 2**62 // self.parties
        return int((2 ** (self.bits - 1) - 1) // self.parties)

    @property
    def dtype(self) -> type[np.unsignedinteger[Any]]:
        """The type of the codes."""
        return np.uint64 if self.bits == 64 else np.uint32

    @property
    def signed_dtype(self) -> type[np.signedinteger[Any]]:
        """The signed type of the same width."""
        return np.int64 if self.bits == 64 else np.int32

    def encode(self, values: Array, seed: bytes) -> Array:
        """Encode ``values`` with stochastic rounding.

        *Guarantees*: the encoding is unbiased to within 2^-32 LSB. Values outside [-1, 1] are clamped.

        Args:
            values: shape (size,).
            seed: a secret 32-byte seed, used for this vector only.
        """
        blocks = (values[start : start + BLOCK] for start in range(0, values.size, BLOCK))
        return self.encode_blocks(blocks, values.size, seed)

    def encode_blocks(self, blocks: Iterable[Array], size: int, seed: bytes) -> Array:
        """Return :meth:`encode` of ``size`` values that arrive :data:`BLOCK` at a time."""
        codes = np.empty(size, self.signed_dtype)
        for start, rounded in zip(range(0, size, BLOCK), self.round_blocks(blocks, size, seed), strict=False):
            codes[start : start + BLOCK] = rounded

        return codes.view(self.dtype)

    def round_blocks(self, blocks: Iterable[Array], size: int, seed: bytes) -> Iterator[Array]:
        """Yield the signed codes of :meth:`encode_blocks` block by block, as float64 in one reused buffer."""
        buffers = np.empty((2, min(size, BLOCK)))
        random_words = iterate_words(seed, min(size, BLOCK))
        for block, words in zip(blocks, random_words, strict=False):
            yield self.round_block(block, words[: block.size], buffers, clamp=True)

    def round_block(self, values: Array, words: Array, buffers: Array, *, clamp: bool = False) -> Array:
        """Return floor(x * s + u) as float64, in one of the ``buffers``.

        Args:
            values: the x, shape (n,).
            words: random ``uint32``, shape (n,), from which u = words / 2^32.
            buffers: float64 of shape (2, n) or longer, which is overwritten.
            clamp: whether some x may be outside [-1, 1], and must be clamped to it.
        """
        scaled, uniforms = buffers[:, : values.size]
        scaled[:] = values
        uniforms[:] = words
        if clamp:
            scaled.clip(-1.0, 1.0, out=scaled)
        scaled *= self.steps
        uniforms *= 2.0**-32
        scaled += uniforms
        rounded: Array = np.floor(scaled, out=scaled)
        return rounded

    def decode(self, total: Array, *, out: Array | None = None) -> Array:
        """Decode a sum of encodings modulo ``2**bits`` to ``float64``, in ``out`` if given."""
        unused = 32 - self.bits
        values = np.empty(total.shape) if out is None else out
        if self.bits == 64:
            values[...] = total.view(np.int64)
        elif unused:
            # Shifting up and arithmetically back down extends the sign of a `bits`-wide integer.
            values[...] = (total << np.uint32(unused)).view(np.int32) >> unused
        else:
            values[...] = total.view(np.int32)
        values /= self.steps
        return values


def bound_rounded_norm(norm: float, size: int, tail: float) -> float:
    """Bound the L2 norm of a vector after stochastic rounding to integers.

    With c = ``norm``, d = ``size`` and k = ``tail``, the bound is

        min(c + sqrt(d), sqrt(c^2 + d / 4 + k (c + sqrt(d) / 2)))

    It fails with probability at most exp(-k^2 / 2) (Kairouz, Liu and Steinke, "The Distributed Discrete Gaussian
    Mechanism for Federated Learning with Secure Aggregation", ICML 2021).

    Args:
        norm: a bound on the L2 norm before rounding, in LSBs.
        size: the dimension.
        tail: the tail parameter k.
    """
    squared_bound = norm**2 + size / 4 + tail * (norm + math.sqrt(size) / 2)
    return min(norm + math.sqrt(size), math.sqrt(squared_bound))


def pack(codes: Array, bits: int) -> Array:
    """Pack the low ``bits`` bits of each code into bytes, shape (size * bits / 8,); full-width codes are unchanged.

    >>> pack(np.array([1, 2**32 - 1], np.uint32), 24).tolist()
    [1, 0, 0, 255, 255, 255]

    Args:
        codes: ``uint32`` or ``uint64``.
        bits: a multiple of 8.
    """
    width = codes.itemsize
    if bits == 8 * width:
        return codes
    parts = codes.astype(f"<u{width}", copy=False).view(np.uint8).reshape(-1, width)
    return np.ascontiguousarray(parts[:, : bits // 8]).ravel()


def unpack(packed: Array, bits: int, width: int = 4) -> Array:
    """Invert :func:`pack`, zero-extending each code to ``width`` bytes."""
    if bits == 8 * width:
        return packed
    codes = np.zeros((packed.size * 8 // bits, width), np.uint8)
    codes[:, : bits // 8] = packed.reshape(-1, bits // 8)
    return codes.view(f"<u{width}").ravel()


def pack_in_place(codes: Array, bits: int) -> Array:
    """Return :func:`pack` of contiguous codes in their own buffer, which is overwritten."""
    if bits == 8 * codes.itemsize:
        return codes

    width = bits // 8
    packed = codes.view(np.uint8)[: codes.size * bits // 8]
    for start in range(0, codes.size, BLOCK):
        packed[start * width : (start + BLOCK) * width] = pack(codes[start : start + BLOCK], bits)

    return packed


def add_packed(total: Array, packed: Array, bits: int) -> None:
    """Add the result of :func:`pack` to ``total`` in place, without unpacking more than a block."""
    width = bits // 8 // packed.itemsize  # The number of elements of `packed` per code.
    for start in range(0, total.size, BLOCK):
        total[start : start + BLOCK] += unpack(packed[start * width : (start + BLOCK) * width], bits, total.itemsize)


def pack_slots(codes: Array, bits: int) -> Array:
    """Pack signed codes into the slots of 48-bit words (``uint64``), so that adding words adds the codes slot by slot.

    >>> words = pack_slots(np.array([1, -2, 3], np.int32).view(np.uint32), 24)
    >>> unpack_slots(words + words, 24, 3).view(np.int32).tolist()
    [2, -4, 6]

    Args:
        codes: ``uint32``, shape (size,), from a :class:`FixedPoint` of ``bits``.
        bits: 16, 24 or 32.
    """
    slots = 48 // bits
    n_words = math.ceil(codes.size / slots)
    signed = np.zeros((n_words, slots), np.int64)
    signed.ravel()[: codes.size] = codes.view(np.int32)
    words = signed[:, 0].copy()
    for slot in range(1, slots):
        words += signed[:, slot] << (bits * slot)

    return words.view(np.uint64)


def unpack_slots(words: Array, bits: int, size: int) -> Array:
    """Unpack ``size`` codes (``uint32``) from the low 48 bits of packed words, or of a sum of them."""
    unused = 64 - bits
    rest = words.view(np.int64).copy()
    codes = np.empty((words.size, 48 // bits), np.int32)
    for slot in range(48 // bits):
        signed = (rest << unused) >> unused  # the lowest slot, with its sign extended
        codes[:, slot] = signed
        # A negative code borrowed from the next slot; subtracting it returns the borrow.
        rest = (rest - signed) >> bits

    return codes.view(np.uint32).ravel()[:size]
