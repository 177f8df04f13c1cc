"""Payouts: a deterministic division of a budget by a run's credits, which every member can recompute from the record."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from hansa.errors import ConfigError

_CENTS: Final = 100
_NEGLIGIBLE: Final = 1e-9
"""A credit up to this fraction of the largest counts as zero."""


def payouts(
    credits: Mapping[str, float], budget: float, *, floor: float = 0.0, cap: float | None = None
) -> dict[str, float]:
    """Return each party's payout, in proportion to its credit.

    *Guarantees*:

    - Each party gets at least ``floor`` and at most ``cap``. A party whose credit is not positive, or is below a
      billionth of the largest, gets the floor.
    - Between these bounds, payouts are proportional to credits, up to a cent.
    - Payouts sum to the budget, or to less if the caps leave a remainder or no credit is positive.
    - The result does not depend on the order of the credits. Leftover cents go to the largest remainders, with ties
      broken by name.

    >>> payouts({"north": 3.0, "south": 1.0, "west": -1.0}, 100.0, floor=10.0)
    {'north': 67.5, 'south': 22.5, 'west': 10.0}

    Args:
        credits: finite credits, by party.
        budget, floor, cap: amounts of money, rounded to cents. ``cap=None`` sets no cap.

    Raises:
        ConfigError: an amount or a credit is invalid, or the budget does not cover the floor.
    """
    amounts = {"the budget": budget, "the floor": floor, "the cap": budget if cap is None else cap}
    for name, amount in amounts.items():
        if not 0 <= amount < 1e13:
            raise ConfigError(f"payouts: {name} must be an amount from 0 to below 1e13, not {amount}")

    non_finite = [party for party, credit in credits.items() if not math.isfinite(credit)]
    if non_finite:
        raise ConfigError(f"payouts: the credit of {non_finite[0]!r} is {credits[non_finite[0]]}")

    budget_cents = round(_CENTS * budget)
    floor_cents = round(_CENTS * floor)
    cap_cents = budget_cents if cap is None else round(_CENTS * cap)
    if cap_cents < floor_cents:
        raise ConfigError(f"payouts: the cap of {cap} is below the floor of {floor}")
    if floor_cents * len(credits) > budget_cents:
        raise ConfigError(
            f"payouts: a floor of {floor} for {len(credits)} parties takes more than the budget of {budget}"
        )

    exact = _divide_budget(_compute_shares(credits), budget_cents, floor_cents, cap_cents)
    cents = _round_to_cents(exact, budget_cents)
    return {party: cents[party] / _CENTS for party in credits}


def _compute_shares(credits: Mapping[str, float]) -> dict[str, float]:
    """Return each credit as a fraction of the largest, or 0 if it earns nothing; sorted by party."""
    largest = max([0.0, *credits.values()])
    shares = {}
    for party in sorted(credits):
        is_earning = credits[party] > _NEGLIGIBLE * largest
        shares[party] = credits[party] / largest if is_earning else 0.0
    return shares


def _divide_budget(shares: Mapping[str, float], budget: int, floor: int, cap: int) -> dict[str, float]:
    """Return clip(rate * share, floor, cap) for each party, at the largest rate that the budget allows."""

    def pay_at(rate: float) -> dict[str, float]:
        return {party: min(max(rate * share, floor), cap) for party, share in shares.items()}

    def total_at(rate: float) -> float:
        return math.fsum(pay_at(rate).values())

    # The total is piecewise linear in the rate, with a breakpoint wherever a party leaves the floor or reaches the cap.
    earning = [share for share in shares.values() if share]
    breakpoints = {0.0}
    for share in earning:
        breakpoints |= {floor / share, cap / share}
    rate = max(candidate for candidate in breakpoints if total_at(candidate) <= budget)

    # Beyond the last affordable breakpoint, the total grows with the shares of the parties between floor and cap.
    slope = math.fsum(share for share in earning if floor / share <= rate < cap / share)
    if slope:
        rate += (budget - total_at(rate)) / slope
    return pay_at(rate)


def _round_to_cents(exact: Mapping[str, float], budget: int) -> dict[str, int]:
    """Round amounts in cents by the largest remainder method, with ties broken by name."""
    # The tolerance keeps an amount that is whole up to floating-point error from losing a cent.
    cents = {party: math.floor(amount + 1e-6) for party, amount in exact.items()}
    leftover = min(budget, round(math.fsum(exact.values()))) - sum(cents.values())

    by_remainder = sorted(cents, key=lambda party: (cents[party] - exact[party], party))  # the largest comes first
    for party in by_remainder[:leftover]:
        cents[party] += 1
    return cents
