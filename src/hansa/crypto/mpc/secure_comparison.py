"""DGK secure comparison of secret-shared values with public thresholds, in two communication rounds.

The parties first open c = x + r, where the dealer knows r. Whether x < u is decided by the most significant bit in
which a = c - u and r differ. As in DGK [1], each bit position i has a term

    z_i = sum_{j > i} (a_j XOR r_j) + 1 - (a_i XOR r_i)

which is 0 at that position only. The dealer shares the z_i as affine functions of the bits of a [2], each multiplied by
a random non-zero factor modulo 251, in a random order. A secret flip bit decides whether a zero means "less" or
"greater"; in the other case no term is zero. The parties then open the terms, and see a zero with probability 1/2.

DGK evaluates the terms under homomorphic encryption; here they are correlated randomness from a dealer. Each party
expands that randomness from a seed (:func:`expand_comparison`), and one party, the *leader*, adds the dealer's correction.
It then calls :func:`start_comparison`, :func:`evaluate_dgk_terms` and :func:`finish_comparison`, in this order.

*Guarantees*: the result is exact if |x - u| < 2^31. The view of all parties but one is independent of the inputs,
provided that all are semi-honest, none colludes with the dealer, and each seed and label serves one comparison.

References:
    [1] Damgård, Geisler and Krøigaard, "Homomorphic encryption and secure comparison", International Journal of Applied
        Cryptography 1(1), 2008.
    [2] Ishai, Kushilevitz, Meldgaard, Orlandi and Paskin-Cherniavsky, "On the Power of Correlated Randomness in Secure
        Computation", TCC 2013.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import expand_seed, sum_shares
from hansa.crypto.primitives.prg import keystream, subkey

_BITS: Final = 32
MAX_DIFFERENCE: Final = 2 ** (_BITS - 1) - 1
"""The maximum of |x - u|."""
_SHIFTS: Final = np.arange(_BITS, dtype=np.uint64)[::-1]
_PRIME: Final = 251
"""The modulus of the DGK terms, larger than any of them."""
_TERM_WEIGHTS: Final = np.tri(_BITS, k=-1, dtype=np.int16) - np.eye(_BITS, dtype=np.int16)
"""Row i weights the XORs in z_i: +1 for each more significant bit, -1 for bit i."""


class ComparisonRandomness(NamedTuple):
    """One party's correlated randomness for comparing n values with k thresholds each.

    Args:
        mask: shares of r, ``uint64`` of shape (n,).
        flips: shares of the flip bits, shape (k, n).
        products: shares of flip * r.
        sums: shares modulo 251 of the coefficients of the DGK terms, ``uint8`` of shape (k, n, 32, 32).
    """

    mask: Array
    flips: Array
    products: Array
    sums: Array


def expand_comparison(seed: bytes, label: str, thresholds: int, count: int) -> ComparisonRandomness:
    """Expand a party's seed into its correlated randomness for ``count`` values with ``thresholds`` thresholds each."""
    return ComparisonRandomness(
        mask=expand_seed(seed, f"{label}/mask", count),
        flips=expand_seed(seed, f"{label}/flips", thresholds, count),
        products=expand_seed(seed, f"{label}/products", thresholds, count),
        sums=_sample_field(subkey(seed, f"{label}/sums"), thresholds, count, _BITS, _BITS),
    )


def comparison_correction(
    seeds: Sequence[bytes], label: str, thresholds: int, count: int
) -> tuple[Array, Array, Array]:
    """Return the dealer's corrections to the leader's flips, products and sums; see :func:`apply_correction`.

    Args:
        seeds: the seeds of all parties. The dealer's own secrets are derived from all of them together.
        label, thresholds, count: as for :func:`expand_comparison`.
    """
    parties = [expand_comparison(seed, label, thresholds, count) for seed in seeds]
    mask = sum_shares(party.mask for party in parties)

    def draw_secret(purpose: str, size: int) -> Array:
        return sum_shares(expand_seed(seed, f"{label}/{purpose}", thresholds, count, size) for seed in seeds)

    # The dealer's secrets: the flip bits, the order of the terms, and a non-zero factor for each term.
    flip = draw_secret("bits", 1)[..., 0] & np.uint64(1)
    order = np.argsort(draw_secret("orders", _BITS), axis=-1)
    factors = (1 + draw_secret("factors", _BITS) % np.uint64(_PRIME - 1)).astype(np.int16)

    coefficients = _dgk_coefficients(mask, flip ^ _sign_bit(mask), order)
    coefficients *= factors[..., None]

    # Each correction is the right value minus the sum of the parties' pseudorandom shares.
    flips_correction = flip - sum_shares(party.flips for party in parties)
    products_correction = flip * mask - sum_shares(party.products for party in parties)
    sums_correction = _reduce(coefficients - sum_shares(party.sums.astype(np.int32) for party in parties))
    return flips_correction, products_correction, sums_correction


def _dgk_coefficients(mask: Array, flip: Array, order: Array) -> Array:
    """Return the DGK terms as affine functions of the bits of c - u, int16 of shape (k, n, 32, 32).

    Args:
        mask: r, shape (n,).
        flip: 0 where a zero term means "greater", 1 where it means "less"; shape (k, n).
        order: the permutation of the terms, shape (k, n, 32).
    """
    r_bits = _decompose_bits(mask << np.uint64(1))  # Append a 0 here and a 1 to c - u, so that the two never tie.

    # a_j XOR r_j = signs_j * a_j + r_j. The constants go into the coefficient of the last bit, which is always 1.
    signs = 1 - 2 * r_bits
    constants = np.cumsum(r_bits, axis=-1, dtype=np.int16) + signs
    coefficients: Array = _TERM_WEIGHTS[order] * signs[:, None, :]
    coefficients[..., -1] += np.take_along_axis(constants[None], order, axis=-1)

    # Where r's bit would signal the opposite outcome, replace the term by the constant 1.
    active = (np.take_along_axis(r_bits[None], order, axis=-1) != flip[..., None]).astype(np.int16)
    coefficients *= active[..., None]
    coefficients[..., -1] += 1 - active
    return coefficients


def apply_correction(
    randomness: ComparisonRandomness, flips: Array, products: Array, sums: Array
) -> ComparisonRandomness:
    """Add the dealer's correction to the leader's correlated randomness."""
    return ComparisonRandomness(
        mask=randomness.mask,
        flips=randomness.flips + flips,
        products=randomness.products + products,
        sums=_reduce(randomness.sums.astype(np.int16) + sums),
    )


def start_comparison(share: Array, randomness: ComparisonRandomness) -> Array:
    """Return this party's message of the first round: its share of c = x + r."""
    return share + randomness.mask


def evaluate_dgk_terms(opened: Array, thresholds: Array, randomness: ComparisonRandomness) -> Array:
    """Return this party's message of the second round: its shares of the DGK terms, ``uint8`` of shape (k, n, 32).

    Args:
        opened: c, reconstructed from the first round.
        thresholds: u, int64, broadcastable to shape (k, n).
        randomness: this party's correlated randomness.
    """
    bits = _decompose_bits((_differences(opened, thresholds) << np.uint64(1)) + np.uint64(1))
    return _reduce(np.einsum("...ij,...j->...i", randomness.sums, bits, dtype=np.int16))


def finish_comparison(
    opened: Array, thresholds: Array, term_shares: Iterable[Array], randomness: ComparisonRandomness, is_leader: bool
) -> Array:
    """Return this party's share of ``min(x - u, 0)`` for each value x and threshold u, shape (k, n).

    >>> x, u, seeds = np.array([5, -7]).view(np.uint64), np.array([[3], [-3]]), [bytes(32), bytes([1] * 32)]
    >>> dealt = [expand_comparison(seed, "", 2, 2) for seed in seeds]
    >>> dealt[0] = apply_correction(dealt[0], *comparison_correction(seeds, "", 2, 2))
    >>> c = start_comparison(x - np.uint64(9), dealt[0]) + start_comparison(np.uint64(9), dealt[1])
    >>> terms = [evaluate_dgk_terms(c, u, randomness) for randomness in dealt]
    >>> sum_shares(finish_comparison(c, u, terms, dealt[i], i == 0) for i in (0, 1)).view(np.int64).tolist()
    [[0, -10], [0, -4]]

    Args:
        opened, thresholds, randomness: as for :func:`evaluate_dgk_terms`.
        term_shares: every party's message of the second round, this party's included.
        is_leader: whether this party received the dealer's correction.
    """
    terms = _reduce(sum_shares(part.astype(np.int32) for part in term_shares))
    has_zero = (terms == 0).any(axis=-1)
    difference = _differences(opened, thresholds)
    masked_bit = has_zero ^ _sign_bit(difference)  # [x < u] XOR the dealer's flip bit

    # The result is [x < u] (x - u), where [x < u] = masked_bit + sign * flip and x - u = difference - r.
    sign = np.uint64(1) - 2 * masked_bit
    share: Array = sign * (difference * randomness.flips - randomness.products) - masked_bit * randomness.mask
    if is_leader:
        share += masked_bit * difference

    return share


def _differences(opened: Array, thresholds: Array) -> Array:
    """Return c - u modulo 2^64."""
    return opened - thresholds.view(np.uint64)


def _decompose_bits(values: Array) -> Array:
    """Return the low 32 bits of each value, most significant first, as int16."""
    return ((values[..., None] >> _SHIFTS) & np.uint64(1)).astype(np.int16)


def _sign_bit(values: Array) -> Array:
    """Return bit 31, the sign of a 32-bit two's complement value."""
    return (values >> np.uint64(_BITS - 1)) & np.uint64(1)


def _reduce(values: Array) -> Array:
    """Reduce integers modulo the prime, as ``uint8``."""
    prime = values.dtype.type(_PRIME)
    # NumPy's % is ten times slower than floor division.
    return (values - values // prime * prime).astype(np.uint8)


def _sample_field(key: bytes, *shape: int) -> Array:
    """Derive uniform integers modulo the prime from a key, as ``uint8``."""
    size = math.prod(shape)
    # Rejection sampling discards 5 of 256 bytes on average; the margin is 13 in 256.
    stream = np.frombuffer(keystream(key, size + size // 20 + 256), np.uint8)
    return stream[stream < _PRIME][:size].reshape(shape)
