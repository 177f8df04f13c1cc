"""Payouts respect the budget, the floor and the cap for any credits."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.errors import ConfigError
from hansa.incentives import payouts

credits = st.dictionaries(
    st.text("abcdef", min_size=1, max_size=3),
    st.floats(-1e3, 1e3).map(lambda credit: round(credit, 5)),
    min_size=1,
    max_size=8,
)


@pytest.mark.slow
@given(credits, st.integers(0, 10**9), st.floats(0, 1), st.floats(0, 1))
def test_payouts_respect_budget_floor_and_cap(credits: dict[str, float], cents: int, low: float, high: float) -> None:
    floor = int(low * cents / len(credits)) / 100
    cap = max(floor, int(high * cents) / 100)
    amounts = payouts(credits, cents / 100, floor=floor, cap=cap)
    assert amounts == payouts(dict(reversed(credits.items())), cents / 100, floor=floor, cap=cap)
    assert all(floor <= paid <= cap for paid in amounts.values())
    total, earning = round(100 * sum(amounts.values())), [party for party in credits if credits[party] > 0]
    assert total <= cents
    if any(amounts[party] < cap for party in earning):
        assert total == cents
    order = sorted(credits, key=lambda party: credits[party])
    for poorer, richer in pairwise(order):
        assert amounts[poorer] <= amounts[richer] + 0.011
    assert all(amounts[party] == floor for party in credits if credits[party] <= 0)


def test_rounding_loses_no_cent() -> None:
    assert payouts({"c": 1.0, "b": 1.0, "a": 1.0}, 100.0) == {"c": 33.33, "b": 33.33, "a": 33.34}


@pytest.mark.parametrize(
    ("credits", "settings", "pattern"),
    [
        ({"a": 1.0}, {"budget": -1.0}, "the budget must be an amount"),
        ({"a": 1.0}, {"budget": float("nan")}, "the budget must be an amount"),
        ({"a": float("nan")}, {"budget": 1.0}, "the credit of 'a' is nan"),
        ({"a": 1.0, "b": 1.0}, {"budget": 10.0, "floor": 6.0}, "takes more than the budget"),
        ({"a": 1.0}, {"budget": 10.0, "floor": 6.0, "cap": 5.0}, "below the floor"),
    ],
)
def test_infeasible_amounts_are_rejected(credits: dict[str, float], settings: dict[str, float], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        payouts(credits, **settings)
