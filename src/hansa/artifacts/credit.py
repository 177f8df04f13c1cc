"""Per-party contribution scores (credits), summed over the rounds of a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import hypot

from hansa.artifacts.records import RoundRecord
from hansa.core.update import Credit


@dataclass(frozen=True)
class TotalCredit:
    """One party's credit over a run.

    Args:
        party: its name.
        rounds: the number of rounds to which it contributed.
        value: the sum of its credits.
        error: the standard error of the sum.
    """

    party: str
    rounds: int
    value: float
    error: float


def total_credits(records: Sequence[RoundRecord]) -> list[TotalCredit]:
    """Sum each party's credits over the rounds that it contributed to, and sort by descending total.

    Standard errors are added in quadrature.

    >>> rounds = [{"north": Credit(1.0, 0.3), "south": Credit(2.0)}, {"north": Credit(0.5, 0.4)}]
    >>> total_credits([RoundRecord(n, {}, {}, "", 0.0, 0.1, credits=scores) for n, scores in enumerate(rounds, 1)])[1]
    TotalCredit(party='north', rounds=2, value=1.5, error=0.5)
    """
    by_party: dict[str, list[Credit]] = {}
    for record in records:
        for party, credit in record.credits.items():
            by_party.setdefault(party, []).append(credit)

    totals = []
    for party, per_round in by_party.items():
        value = sum(credit.value for credit in per_round)
        error = hypot(*(credit.error for credit in per_round))
        totals.append(TotalCredit(party=party, rounds=len(per_round), value=value, error=error))
    return sorted(totals, key=lambda entry: (-entry.value, entry.party))
