"""Secure exponentiation of secret-shared fixed-point values, in one communication round.

The parties open c = x + r, where the dealer knows r, so e^x = e^c e^-r is a public factor times a shared one [1]. As c
and r have 64 bits, neither factor is representable. So c, offset by -MIN_EXPONENT, is decomposed as

    c = 32 q + 2 k + rho,    0 <= k < 16,  0 <= rho < 2

The public factor is e^rho. The shared factor is entry k of a one-time lookup table from the dealer [2], which is valid
for x from :data:`MIN_EXPONENT` to :data:`MAX_EXPONENT`.

An input outside that range would alias one inside it. A second table detects this: entry k holds the only q of an input
in range, times a random factor a. The check value a q - table[k] is 0 in range, and random otherwise.

*Guarantees*: the result is unbiased, with an error of at most ``.008 + .0008 e^x``. Aliasing is detected except with
probability 2^-33. The view of all parties but one is independent of the inputs, provided that these are in range, all
parties are semi-honest and none colludes with the dealer.

References:
    [1] Kelkar, Le, Raykova and Seth, "Secure Poisson Regression", USENIX Security 2022.
    [2] Ishai, Kushilevitz, Meldgaard, Orlandi and Paskin-Cherniavsky, "On the Power of Correlated Randomness in Secure
        Computation", TCC 2013.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import expand_seed, sum_shares

MIN_EXPONENT: Final = -24
MAX_EXPONENT: Final = 6
MAX_EXP_RESULT: Final = 2.0**12
"""Upper bound on any result. Inputs up to 8 may still pass the range check."""
EXP_FRAC_BITS: Final = 20
"""The fractional bits of a result."""
_TABLE_SIZE: Final = 16
_RHO_LEVELS: Final = 4096
_RHO_MIDPOINTS: Final = (np.arange(_RHO_LEVELS) + 0.5) * 2 / _RHO_LEVELS
_PUBLIC_FACTORS: Final = np.rint(np.exp(_RHO_MIDPOINTS) * 2 ** (EXP_FRAC_BITS // 2)).astype(np.uint64)
"""The public factors e^rho, as rounded integers: they must be bit-identical at all parties, and exp varies by CPU."""


class ExpRandomness(NamedTuple):
    """One party's correlated randomness for n exponentials, ``uint64``.

    Args:
        mask: shares of r, shape (n,).
        factors: shares of the random factors a of the range check.
        powers: shares of the lookup table, shape (n, 16).
        inside: shares of the range-check table, shape (n, 16).
    """

    mask: Array
    factors: Array
    powers: Array
    inside: Array


def expand_exponential(seed: bytes, label: str, count: int) -> ExpRandomness:
    """Expand a party's seed into its correlated randomness for ``count`` exponentials."""
    return ExpRandomness(
        mask=expand_seed(seed, f"{label}/mask", count),
        factors=expand_seed(seed, f"{label}/factors", count),
        powers=expand_seed(seed, f"{label}/powers", count, _TABLE_SIZE),
        inside=expand_seed(seed, f"{label}/inside", count, _TABLE_SIZE),
    )


def exponential_correction(seeds: Sequence[bytes], label: str, count: int, bits: int) -> tuple[Array, Array]:
    """Return the dealer's corrections, which the leader adds to its ``powers`` and ``inside`` tables.

    Args:
        seeds: the seeds of all parties.
        label, count: as for :func:`expand_exponential`.
        bits: the fractional bits of the inputs.
    """
    parties = [expand_exponential(seed, label, count) for seed in seeds]
    mask = sum_shares(party.mask for party in parties)
    factors = sum_shares(party.factors for party in parties)

    # Decompose r like c. The tables have a row for each value, and a column for each k that c can have.
    r_q, r_k, r_rho = _decompose(mask[:, None], bits)
    k = np.arange(_TABLE_SIZE, dtype=np.uint64)

    # Entry k is e^(2 (k - r_k) + MIN_EXPONENT - r_rho), with k - r_k taken modulo 16. It is rounded stochastically.
    base_powers = np.exp(2.0 * np.arange(_TABLE_SIZE) + MIN_EXPONENT) * 2.0 ** (EXP_FRAC_BITS // 2)
    exact = base_powers[(k - r_k) & np.uint64(_TABLE_SIZE - 1)] * np.exp(r_rho / -(2.0**bits))
    dither = expand_seed(seeds[0], f"{label}/up", count, _TABLE_SIZE) / 2.0**64
    lookup_table = np.floor(exact + dither).astype(np.uint64)

    # For an input in range, c has the same q as r, or the next one if k has wrapped around.
    has_wrapped = k < r_k
    q_mask = np.uint64(2 ** (59 - bits) - 1)  # q is what remains of 64 bits above the lowest bits + 5.
    expected_q = (r_q + has_wrapped) & q_mask
    check_table = factors[:, None] * expected_q

    powers_correction = lookup_table - sum_shares(party.powers for party in parties)
    inside_correction = check_table - sum_shares(party.inside for party in parties)
    return powers_correction, inside_correction


def start_exponential(share: Array, randomness: ExpRandomness) -> Array:
    """Return this party's message: its share of c = x + r."""
    return share + randomness.mask


def finish_exponential(opened: Array, bits: int, randomness: ExpRandomness) -> tuple[Array, Array]:
    """Return this party's shares of e^x and of the range check, which is 0 if it passes.

    The result has :data:`EXP_FRAC_BITS` fractional bits.

    >>> x, seeds = np.array([0.0, -1.5, 3.0]) * 2**28, [bytes(32), bytes([1] * 32)]
    >>> dealt = [expand_exponential(seed, "", 3) for seed in seeds]
    >>> powers, inside = exponential_correction(seeds, "", 3, 28)
    >>> dealt[0] = dealt[0]._replace(powers=dealt[0].powers + powers, inside=dealt[0].inside + inside)
    >>> c = x.astype(np.int64).view(np.uint64) + dealt[0].mask + dealt[1].mask
    >>> y, check = (sum_shares(parts) for parts in zip(*(finish_exponential(c, 28, party) for party in dealt)))
    >>> (y / 2**EXP_FRAC_BITS).round(1).tolist(), int(check[0])
    ([1.0, 0.2, 20.1], 0)

    Args:
        opened: c, reconstructed from all parties' messages.
        bits: the fractional bits of the inputs.
        randomness: this party's correlated randomness.
    """
    q, k, rho = _decompose(opened + np.uint64(-MIN_EXPONENT * 2**bits), bits)
    entry = (np.arange(len(opened)), k.astype(np.intp))  # column k of each value's table

    rho_level = (rho * np.uint64(_RHO_LEVELS)) >> np.uint64(bits + 1)
    share: Array = _PUBLIC_FACTORS[rho_level] * randomness.powers[entry]
    range_check: Array = np.sum(q * randomness.factors - randomness.inside[entry], keepdims=True)
    return share, range_check


def _decompose(values: Array, bits: int) -> tuple[Array, Array, Array]:
    """Decompose fixed-point values as 32 q + 2 k + rho, and return (q, k, rho)."""
    q = values >> np.uint64(bits + 5)
    k = (values >> np.uint64(bits + 1)) & np.uint64(_TABLE_SIZE - 1)
    rho = values & np.uint64(2 ** (bits + 1) - 1)
    return q, k, rho
