"""Soft thresholding on secret shares: the proximal operator of the L1 penalty, as in ISTA.

With the threshold t,

    soft(w, t) = sign(w) max(|w| - t, 0) = (w - t) - min(w - t, 0) + min(w + t, 0)

Both minima are computed for all weights in the same two communication rounds; see
:mod:`hansa.crypto.mpc.secure_comparison`. The result is correct if |w| + t <= 8,192. As long as the loss does not
increase, no weight moves more than about 4 sqrt(n * learning rate) in n steps.

Reference: Daubechies, Defrise and De Mol, "An iterative thresholding algorithm for linear inverse problems with a
sparsity constraint", Communications on Pure and Applied Mathematics 57(11), 2004.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import sum_shares
from hansa.crypto.mpc.secure_comparison import (
    MAX_DIFFERENCE,
    apply_correction,
    comparison_correction,
    evaluate_dgk_terms,
    expand_comparison,
    finish_comparison,
    start_comparison,
)

MAX_THRESHOLD: Final = MAX_DIFFERENCE // 2
"""The maximum threshold. All weights are smaller in magnitude, so a larger one would have the same effect."""
_COMPARISONS: Final = 2
"""Each weight is compared with t and with -t."""


def deal_soft_threshold(seeds: Sequence[bytes], steps: Iterable[int], count: int) -> Iterator[Array]:
    """Return the dealer's three correction terms for the leader, each with one row per step.

    Args:
        seeds: all parties' seeds.
        steps: the step numbers.
        count: the number of weights.
    """
    corrections = [comparison_correction(seeds, _label(step), _COMPARISONS, count) for step in steps]
    return (np.stack(parts) for parts in zip(*corrections, strict=True))


@final
class SoftThreshold:
    """One party's side of one soft-thresholding step.

    The party calls :meth:`mask`, :meth:`compare` and :meth:`finish` in this order. The last two take the other parties'
    results of the previous call.

    Args:
        seed: this party's seed.
        correction: the dealer's correction terms for this step at the leader, else None.
        step: the step number.
        share: this party's share of the weights, ``uint64``.
        threshold: each weight's threshold, int64.
    """

    def __init__(
        self, seed: bytes, correction: Sequence[Array] | None, step: int, share: Array, threshold: Array
    ) -> None:
        randomness = expand_comparison(seed, _label(step), _COMPARISONS, len(share))
        if correction is not None:
            randomness = apply_correction(randomness, *correction)

        self._randomness = randomness
        self._is_leader = correction is not None
        self._share = share
        self._thresholds = np.stack([threshold, -threshold])

        # These are set by `compare`.
        self._opened = share[:0]
        self._sums = share[:0]

    def mask(self) -> Array:
        """Return the first round's message: the masked share of the weights."""
        return start_comparison(self._share, self._randomness)

    def compare(self, others: Iterable[Array]) -> Array:
        """Open the masked weights and return the second round's message: the share of the comparison sums."""
        self._opened = sum_shares([self.mask(), *others])
        self._sums = evaluate_dgk_terms(self._opened, self._thresholds, self._randomness)
        return self._sums

    def finish(self, others: Iterable[Array]) -> Array:
        """Return this party's share of the thresholded weights, given the others' shares of the comparison sums."""
        all_sums = [self._sums, *others]

        # The shares of min(w - t, 0) and min(w + t, 0). Only the leader subtracts the public term t.
        upper_min, lower_min = finish_comparison(
            self._opened, self._thresholds, all_sums, self._randomness, self._is_leader
        )
        share: Array = self._share - upper_min + lower_min
        if self._is_leader:
            share -= self._thresholds[0].view(np.uint64)

        return share


def _label(step: int) -> str:
    return f"shrinkage/{step}"
