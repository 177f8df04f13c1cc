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
from typing import NamedTuple, final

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


class _Tape(NamedTuple):
    """One party's randomness for one batch; each array has one entry per row.

    Args:
        pair: truncates the residuals.
        mask: U at the guest, V_k at a host.
        product: its share z of the product of the masks.
    """

    pair: TruncationPair
    mask: Array
    product: Array


def _expand(seed: bytes, step: int, rows: int) -> _Tape:
    *pair, mask, product = expand_seed(seed, f"row weights/{step}", 5, rows)
    return _Tape(TruncationPair(*pair), mask, product)


def deal_row_weights(seeds: Sequence[bytes], step: int, rows: int, bits: int) -> Array:
    """Return the dealer's correction to the guest's randomness for one batch, shape (rows, 3). Its seed comes first."""
    tapes = [_expand(seed, step, rows) for seed in seeds]
    guest, *hosts = tapes
    pair = truncation_correction([tape.pair for tape in tapes], bits)
    product = guest.mask * sum_shares(host.mask for host in hosts) - sum_shares(tape.product for tape in tapes)
    return np.column_stack([pair.upper, pair.top, product])


@final
class RowWeighting:
    """One party's side of weighting one batch's residuals, in two communication rounds.

    The party calls :meth:`start`, :meth:`mask` and :meth:`finish` once each, in this order. The last two take the other
    parties' results of the previous call.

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
        pair, mask, product = _expand(seed, step, len(share))
        if correction is not None:
            upper_term, top_term, product_term = correction.T
            pair = pair._replace(upper=pair.upper + upper_term, top=pair.top + top_term)
            product = product + product_term

        self._pair = pair
        self._mask = mask
        self._product = product
        self._share = share
        self._bits = bits
        self._is_guest = weights is not None
        self._weights = None if weights is None else np.rint(weights * 2.0**bits).astype(np.uint64)

    def start(self) -> Array:
        """Return the first round's message: the masked share, for truncation."""
        return start_truncation(self._share, self._pair, self._is_guest)

    def mask(self, others: Iterable[Array]) -> Array:
        """Truncate the residuals, and return the second round's message: F at the guest, E_k at a host."""
        self._share = finish_truncation([self.start(), *others], self._bits, self._pair, self._is_guest)
        factor = self._share if self._weights is None else self._weights
        masked: Array = factor - self._mask
        return masked

    def finish(self, others: Sequence[Array]) -> Array:
        """Return this party's share of the weighted residuals. At a host, the guest's message comes first."""
        product: Array
        if self._weights is None:
            masked_weights = others[0]
            product = masked_weights * self._mask
        else:
            product = self._weights * sum_shares([self._share, *others])
        return product + self._product
