"""DGK comparison is exact, and the distribution of the opened values is independent of the inputs."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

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
from tests.crypto.mpc.shares import seed, share_additively

NUMBERS = st.integers(-(MAX_DIFFERENCE // 2), MAX_DIFFERENCE // 2) | st.integers(-3, 3)


def run(numbers: Array, thresholds: Array, parties: int) -> tuple[Array, list[Array]]:
    """Return min(x - u, 0) for each input x and threshold u, and each party's DGK terms."""
    seeds, size = [seed(party) for party in range(parties)], (len(thresholds), len(numbers))
    randomness = [expand_comparison(party_seed, "test", *size) for party_seed in seeds]
    randomness[0] = apply_correction(randomness[0], *comparison_correction(seeds, "test", *size))
    opened = sum_shares(map(start_comparison, share_additively(numbers, parties), randomness, strict=True))
    sent = [evaluate_dgk_terms(opened, thresholds, share) for share in randomness]
    shares = [finish_comparison(opened, thresholds, sent, share, not index) for index, share in enumerate(randomness)]
    return sum_shares(shares).view(np.int64), sent


@given(st.integers(2, 4), st.lists(NUMBERS, min_size=1, max_size=3), st.lists(NUMBERS, min_size=1, max_size=2))
def test_comparison_is_exact(parties: int, numbers: list[int], thresholds: list[int]) -> None:
    result, _ = run(np.array(numbers), np.array(thresholds)[:, None], parties)
    assert result.tolist() == [[min(x - u, 0) for x in numbers] for u in thresholds]


def test_opened_values_are_independent_of_the_inputs() -> None:
    """Half of the comparisons contain one zero, at a uniform position; the other terms are uniform and nonzero."""
    size, thresholds = 300, np.array([[-(2**30)], [-1], [0], [1], [2**30]])
    _, sent = run(np.zeros(size, np.int64), thresholds, 2)
    assert all(is_uniform(part, 251) for part in sent)
    for sums in sum_shares(part.astype(np.int16) for part in sent) % 251:
        zeros = sums == 0
        assert zeros.sum(axis=-1).max() == 1
        assert abs(zeros.sum() - size / 2) < 5 * size**0.5 / 2
        assert is_uniform(np.nonzero(zeros)[1], 32) and is_uniform(sums[~zeros] - 1, 250)


def is_uniform(numbers: Array, size: int) -> bool:
    """Return whether ``numbers`` pass a chi-squared test of uniformity on [0, size) at 5 sigma."""
    counts = np.bincount(numbers.ravel(), minlength=size)
    return len(counts) == size and bool(
        ((counts - counts.mean()) ** 2 / counts.mean()).sum() < size + 5 * (2 * size) ** 0.5
    )
