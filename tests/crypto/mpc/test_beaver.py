"""Beaver products and truncation reconstruct the right values, and the opened messages are uniform."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import (
    TruncationPair,
    expand_seed,
    finish_truncation,
    multiply_as_owner,
    multiply_as_peer,
    product_correction,
    start_truncation,
    sum_shares,
    truncation_correction,
)
from tests.crypto.mpc.shares import seed, share_additively

PARTIES = st.integers(2, 4)


def truncation_pairs(parties: int, bits: int, size: int) -> list[TruncationPair]:
    """Return each party's truncation pair, with the dealer's correction applied to the first."""
    pairs = [
        TruncationPair(*(expand_seed(seed(party), label, size) for label in TruncationPair._fields))
        for party in range(parties)
    ]
    first, correction = pairs[0], truncation_correction(pairs, bits)
    return [TruncationPair(first.mask, first.upper + correction.upper, first.top + correction.top), *pairs[1:]]


@given(PARTIES, st.integers(1, 5), st.integers(1, 5))
def test_product_shares_reconstruct_the_product(parties: int, rows: int, columns: int) -> None:
    rng = np.random.default_rng(rows)
    matrix, vector = rng.integers(-(2**62), 2**62, (rows, columns)), rng.integers(-(2**62), 2**62, columns)
    owner_share, *others = share_additively(vector, parties)
    mask = expand_seed(seed(0), "matrix", rows, columns)
    vector_masks = [expand_seed(seed(party), "vector", columns) for party in range(1, parties)]
    triple_shares = [expand_seed(seed(party), "held", rows) for party in range(1, parties)]
    masked_shares = [share - vector_mask for share, vector_mask in zip(others, vector_masks, strict=True)]
    words = matrix.view(np.uint64)
    result = [
        multiply_as_owner(
            words, mask, owner_share, masked_shares, product_correction(mask, vector_masks, triple_shares)
        )
    ]
    result += [
        multiply_as_peer(words - mask, share, triple_share)
        for share, triple_share in zip(others, triple_shares, strict=True)
    ]
    assert sum_shares(result).tolist() == (words @ vector.view(np.uint64)).tolist()


@given(PARTIES, st.integers(1, 61), st.lists(st.integers(-(2**62) + 1, 2**62 - 1), min_size=1, max_size=9))
def test_truncation_rounds_to_floor_or_ceiling(parties: int, bits: int, numbers: list[int]) -> None:
    pairs = truncation_pairs(parties, bits, len(numbers))
    shares = share_additively(np.array(numbers), parties)
    sent = [
        start_truncation(share, pair, not index) for index, (share, pair) in enumerate(zip(shares, pairs, strict=True))
    ]
    parts = [finish_truncation(sent, bits, pair, not index) for index, pair in enumerate(pairs)]
    for number, result in zip(numbers, sum_shares(parts).view(np.int64).tolist(), strict=True):
        assert result - (number >> bits) in (0, 1)


def test_truncation_is_unbiased_and_hides_the_input() -> None:
    size, pairs = 1 << 16, truncation_pairs(2, 10, 1 << 16)
    for number in (-300, 700):
        shares = share_additively(np.full(size, number), 2)
        sent = [
            start_truncation(share, pair, not index)
            for index, (share, pair) in enumerate(zip(shares, pairs, strict=True))
        ]
        result = sum_shares(finish_truncation(sent, 10, pair, not index) for index, pair in enumerate(pairs)).view(
            np.int64
        )
        assert result.mean() == pytest.approx(number / 1024, abs=4 * 0.5 / size**0.5)
        assert is_uniform(sum_shares(sent)) and is_uniform(sent[0]) and is_uniform(sent[1])
    assert not is_uniform(np.arange(size))


def is_uniform(numbers: Array) -> bool:
    """Return whether the bytes of ``numbers`` pass a chi-squared uniformity test at 5 sigma."""
    counts = np.bincount(np.ascontiguousarray(numbers).view(np.uint8).ravel(), minlength=256)
    return bool(((counts - counts.mean()) ** 2 / counts.mean()).sum() < 256 + 5 * 512**0.5)
