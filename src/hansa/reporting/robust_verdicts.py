"""Summarize a robust aggregator's per-round verdicts on each party over a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from hansa.artifacts.records import RoundRecord
from hansa.core.protocol import Verdict

OUTLIER_SCORE: Final = 3.0
"""The median score at or above which a party is flagged as an outlier."""


@dataclass(frozen=True)
class VerdictSummary:
    """One party's verdicts over a run.

    Args:
        party: the party's name.
        rounds: the number of rounds to which it contributed.
        excluded: the number of those rounds in which its update was excluded from the aggregate.
        median_score: its median score. A score is the update's distance to the aggregate divided by the round's median distance.
        max_score: its maximum score.
        reason: why an earlier pipeline stage last excluded its update; empty if none did.
    """

    party: str
    rounds: int
    excluded: int
    median_score: float
    max_score: float
    reason: str = ""


def summarize_verdicts(records: Sequence[RoundRecord]) -> list[VerdictSummary]:
    """Summarize the verdicts on each party, sorted by descending median score.

    >>> rounds = [{"north": Verdict(1.0), "south": Verdict(40.0, used=False)}, {"north": Verdict(0.9), "south": Verdict(20.0)}]
    >>> summarize_verdicts([RoundRecord(n, {}, {}, "", 0.0, 0.1, verdicts) for n, verdicts in enumerate(rounds, 1)])[0]
    VerdictSummary(party='south', rounds=2, excluded=1, median_score=30.0, max_score=40.0, reason='')
    """
    by_party: dict[str, list[Verdict]] = {}
    for record in records:
        for party, verdict in record.verdicts.items():
            by_party.setdefault(party, []).append(verdict)

    summaries = []
    for party, verdicts in by_party.items():
        scores = [verdict.score for verdict in verdicts]
        reason = next((verdict.reason for verdict in reversed(verdicts) if verdict.reason), "")
        excluded = sum(not verdict.used for verdict in verdicts)
        summaries.append(
            VerdictSummary(
                party=party,
                rounds=len(verdicts),
                excluded=excluded,
                median_score=median(scores),
                max_score=max(scores),
                reason=reason,
            )
        )

    return sorted(summaries, key=lambda summary: -summary.median_score)
