"""Multiplication of secret-shared residuals by row weights that only the guest knows.

The residuals d are first truncated by half of their fractional bits, which the fixed-point weights c restore. The
product then takes one Beaver triple per row (Beaver, CRYPTO 1991), with the guest's mask U and each host's mask V_k:

    guest -> hosts   F = c - U
    host -> all      E_k = d_k - V_k
    shares           c (d_guest + sum_k E_k) + z_guest at the guest, and F V_k + z_k at a host

The dealer makes the z sum to U sum_k V_k. All arithmetic is modulo 2^64.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import (
    TruncationPair,
    expand_seed,
    finish_truncation,
    start_truncation,
    sum_shares,
    truncation_correction,
)


def _expand(seed: bytes, step: int, rows: int) -> Array:
    """Return a party's truncation pair, its mask and its z, shape (5, rows)."""
    return expand_seed(seed, f"row weights/{step}", 5, rows)


def deal_row_weights(seeds: Sequence[bytes], step: int, rows: int, bits: int) -> Array:
    """Return the dealer's correction to the guest's randomness for one batch, shape (rows, 3). Its seed comes first."""
    tapes = [_expand(seed, step, rows) for seed in seeds]
    pair = truncation_correction([TruncationPair(*tape[:3]) for tape in tapes], bits)
    product = tapes[0][3] * sum_shares(tape[3] for tape in tapes[1:]) - sum_shares(tape[4] for tape in tapes)
    return np.column_stack([pair.upper, pair.top, product])


@final
class RowWeighting:
    """One party's side of weighting one batch's residuals, in two communication rounds.

    Args:
        seed: this party's seed.
        step: the step number.
        share: this party's share of the residuals, ``uint64``.
        bits: the fractional bits of the weights.
        weights, correction: at the guest, the batch's weights and the output of :func:`deal_row_weights`; else None.
    """

    def __init__(
        self, seed: bytes, step: int, share: Array, bits: int, weights: Array | None, correction: Array | None
    ) -> None:
        tape = _expand(seed, step, len(share)).copy()
        if correction is not None:
            tape[[1, 2, 4]] += correction.T

        self._pair = TruncationPair(*tape[:3])
        self._mask = tape[3]
        self._product = tape[4]
        self._share = share
        self._bits = bits
        self._weights = None if weights is None else np.rint(weights * 2.0**bits).astype(np.uint64)

    def start(self) -> Array:
        """Return the first round's message: the masked share, for truncation."""
        return start_truncation(self._share, self._pair, self._weights is not None)

    def mask(self, others: Iterable[Array]) -> Array:
        """Truncate the residuals, and return the second round's message: F at the guest, E_k at a host."""
        self._share = finish_truncation([self.start(), *others], self._bits, self._pair, self._weights is not None)
        masked: Array = (self._share if self._weights is None else self._weights) - self._mask
        return masked

    def finish(self, others: Sequence[Array]) -> Array:
        """Return this party's share of the weighted residuals. At a host, the guest's message comes first."""
        product: Array = (
            others[0] * self._mask if self._weights is None else self._weights * sum_shares([self._share, *others])
        )
        return product + self._product
