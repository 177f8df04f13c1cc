"""Secure exponentiation is accurate in range, and detects inputs out of range."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.tensor import Array
from hansa.crypto.mpc import secure_exponential
from hansa.crypto.mpc.beaver import sum_shares
from hansa.crypto.mpc.secure_exponential import (
    EXP_FRAC_BITS,
    MAX_EXP_RESULT,
    MAX_EXPONENT,
    MIN_EXPONENT,
    expand_exponential,
    exponential_correction,
    finish_exponential,
    start_exponential,
)
from tests.crypto.mpc.shares import seed, share_additively

FRAC_BITS = 28


def run(numbers: Array, parties: int) -> tuple[Array, int]:
    """Return the exponentials and the range-check value, which is 0 if all inputs are in range."""
    seeds, encoded = [seed(party) for party in range(parties)], np.rint(numbers * 2**FRAC_BITS).astype(np.int64)
    randomness = [expand_exponential(party_seed, "test", len(numbers)) for party_seed in seeds]
    powers, inside = exponential_correction(seeds, "test", len(numbers), FRAC_BITS)
    randomness[0] = randomness[0]._replace(powers=randomness[0].powers + powers, inside=randomness[0].inside + inside)
    opened = sum_shares(map(start_exponential, share_additively(encoded, parties), randomness, strict=True))
    result, range_check = (
        sum_shares(parts)
        for parts in zip(*(finish_exponential(opened, FRAC_BITS, share) for share in randomness), strict=True)
    )
    return result.view(np.int64) / 2**EXP_FRAC_BITS, int(range_check[0])


@given(st.integers(2, 4), st.lists(st.floats(MIN_EXPONENT, MAX_EXPONENT), min_size=1, max_size=9))
def test_error_is_bounded_in_range(parties: int, numbers: list[float]) -> None:
    result, range_check = run(np.array(numbers), parties)
    assert range_check == 0
    assert (np.abs(result - np.exp(numbers)) <= 0.008 + 0.0008 * np.exp(numbers)).all()


@given(
    st.lists(st.floats(-9, 5), max_size=5), st.floats(MAX_EXPONENT + 2, 2**34) | st.floats(-(2**34), MIN_EXPONENT - 2)
)
def test_range_check_detects_aliasing(numbers: list[float], out_of_range: float) -> None:
    assert run(np.array([*numbers, out_of_range]), 2)[1] != 0
    assert run(np.array([out_of_range, -2 - out_of_range]), 2)[1] != 0  # errors on opposite sides do not cancel


def test_result_is_unbiased() -> None:
    """This includes values far below the tables' resolution, which deterministic rounding would turn into 0."""
    for number in (-7.0, 1.3):
        result, _ = run(np.full(5_000, number), 2)
        assert result.mean() == pytest.approx(np.exp(number), abs=5 * result.std() / len(result) ** 0.5)
        assert result.max() < MAX_EXP_RESULT


def test_public_factors_are_platform_independent() -> None:
    """Platforms may differ in the last bit of exp(). A factor rounded differently would randomize every result."""
    exact = np.exp((np.arange(4096) + 0.5) / 2048) * 2 ** (EXP_FRAC_BITS // 2)
    assert np.abs(exact % 1 - 0.5).min() > 1e-6
    assert (np.rint(exact) == secure_exponential._PUBLIC_FACTORS).all()
