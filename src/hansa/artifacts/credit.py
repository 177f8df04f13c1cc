"""The parties' credits in a run's records: their values by retraining, or the sums of a per-round diagnostic."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import hypot
from typing import Final

from hansa.artifacts.metric_series import list_direction_notes
from hansa.artifacts.records import RoundRecord
from hansa.core.patterns.progress import read_coalition
from hansa.core.protocol.coalitions import Training
from hansa.core.round_notes import Topic, quote_notes
from hansa.core.update import Credit
from hansa.learners.metric_direction import CREDITS_TOPIC

DIAGNOSTIC: Final = (
    "These credits score single rounds. They are a diagnostic, and do not measure what the data is worth; for payouts, set"
    ' the attribution\'s method to "retraining".'
)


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


def find_valuation(records: Sequence[RoundRecord]) -> RoundRecord | None:
    """Return the record with the values by retraining, if there is one. A resumed run may have reported them twice."""
    return next((record for record in reversed(records) if record.round == 0 and record.credits), None)


def describe_credits(records: Sequence[RoundRecord]) -> str:
    """Return a sentence that says what kind of credits a run has."""
    valuation = find_valuation(records)
    if valuation is None:
        guesses = [note for note in list_direction_notes(records) if note.topic == CREDITS_TOPIC]
        return " ".join([DIAGNOSTIC, *(f"Here {note.text}." for note in guesses)])
    return f"The credits are {quote_notes(valuation.notes, [Topic.ATTRIBUTION])}."


def collect_scores(records: Sequence[RoundRecord]) -> dict[Training, float]:
    """Return the score of each coalition that a run has trained."""
    coalitions = (read_coalition(record.metrics, record.invited) for record in records if record.round == 0)
    return dict(coalition for coalition in coalitions if coalition is not None)


def total_credits(records: Sequence[RoundRecord]) -> list[TotalCredit]:
    """Sum each party's credits over the rounds that it contributed to, and sort by descending total.

    Standard errors are added in quadrature.

    >>> rounds = [{"north": Credit(1.0, 0.3), "south": Credit(2.0)}, {"north": Credit(0.5, 0.4)}]
    >>> total_credits([RoundRecord(n, {}, {}, "", 0.0, 0.1, credits=scores) for n, scores in enumerate(rounds, 1)])[1]
    TotalCredit(party='north', rounds=2, value=1.5, error=0.5)
    """
    valuation = find_valuation(records)
    by_party: dict[str, list[Credit]] = {}
    for record in records if valuation is None else [valuation]:
        for party, credit in record.credits.items():
            by_party.setdefault(party, []).append(credit)

    totals = []
    for party, per_round in by_party.items():
        value = sum(credit.value for credit in per_round)
        error = hypot(*(credit.error for credit in per_round))
        totals.append(TotalCredit(party=party, rounds=len(per_round), value=value, error=error))
    return sorted(totals, key=lambda entry: (-entry.value, entry.party))
