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

    budget_cents, floor_cents, cap_cents = (round(_CENTS * amount) for amount in amounts.values())
    if cap_cents < floor_cents:
        raise ConfigError(f"payouts: the cap of {cap} is below the floor of {floor}")
    if floor_cents * len(credits) > budget_cents:
        raise ConfigError(
            f"payouts: a floor of {floor} for {len(credits)} parties takes more than the budget of {budget}"
        )

    largest = max([0.0, *credits.values()])
    shares = {party: max(0.0, credits[party]) for party in sorted(credits)}
    shares = {party: share / largest if share > _NEGLIGIBLE * largest else 0.0 for party, share in shares.items()}

    def pay_at(rate: float) -> dict[str, float]:
        return {party: min(max(rate * share, floor_cents), cap_cents) for party, share in shares.items()}

    # The total is piecewise linear in the rate, with a breakpoint wherever a party leaves the floor or reaches the cap.
    earning = [share for share in shares.values() if share]
    breakpoints = sorted({0.0, *(bound / share for share in earning for bound in (floor_cents, cap_cents))})
    start = max(rate for rate in breakpoints if math.fsum(pay_at(rate).values()) <= budget_cents)
    active_share = math.fsum(share for share in earning if floor_cents / share <= start < cap_cents / share)
    exact = pay_at(start + (budget_cents - math.fsum(pay_at(start).values())) / active_share if active_share else start)
    cents = {party: math.floor(amount + 1e-6) for party, amount in exact.items()}
    leftover = min(budget_cents, round(math.fsum(exact.values()))) - sum(cents.values())
    for party in sorted(cents, key=lambda party: (cents[party] - exact[party], party))[:leftover]:
        cents[party] += 1

    return {party: cents[party] / _CENTS for party in credits}
