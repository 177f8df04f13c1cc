"""The names of the events that a gateway counts for each population.

The HTTP server counts its own answers. The helper's verdicts are counted where they are stored, so that each report counts
once, however often its device retries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

UNKNOWN_POPULATION: Final = ""
"""Stands for every population that this gateway has not served, so that requests cannot create counters."""

CHECK_IN: Final = "check_in:"
"""The prefix of a check-in's outcome."""
CHECK_IN_OUTCOMES: Final = (
    "task",
    "no_round",
    "full",
    "resting",
    "unfit",
    "invalid_token",
    "malformed",
    "rate_limited",
)

DECLINED: Final = "declined_"
"""The prefix of the reason for which a device has dropped its task."""

REPORT: Final = "report:"
"""The prefix of a report's outcome: ``accepted``, ``duplicate``, ``late``, or the cause of its rejection."""
REJECTION_CAUSES: Final = (
    "busy",
    "invalid_proof",
    "invalid_token",
    "malformed",
    "rate_limited",
    "slow_upload",
    "token_used",
    "too_large",
    "truncated",
    "undecryptable",
    "unknown_task",
)

ROUNDS: Final = "rounds"
ROUND_SECONDS: Final = "round_seconds"
"""The number of closed rounds, and the sum of their durations."""


def subtract(before: Mapping[str, float], after: Mapping[str, float]) -> Counter[str]:
    """Return the events between two readings of a population's counters."""
    return Counter({name: round(value - before.get(name, 0)) for name, value in after.items()})


def summarize_round(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, int]:
    """Return the counters of a :class:`~hansa.core.party.intake.RoundTotal`, given the population's at two times.

    >>> summarize_round({"check_in:task": 2}, {"check_in:task": 5, "check_in:full": 1, "report:too_large": 1})
    {'check_ins': 4, 'tasks': 3, 'reports_late': 0, 'reports_rejected_too_large': 1}
    """
    events = subtract(before, after)
    summary = {
        "check_ins": sum(events[CHECK_IN + outcome] for outcome in CHECK_IN_OUTCOMES),
        "tasks": events[CHECK_IN + "task"],
        "reports_late": events[REPORT + "late"],
    }

    summary |= {name: count for name, count in events.items() if name.startswith(DECLINED) and count}
    if events[CHECK_IN + "unfit"]:
        summary[DECLINED + "unfit"] = events[DECLINED + "unfit"] + events[CHECK_IN + "unfit"]
    for cause in ("duplicate", *REJECTION_CAUSES):
        if events[REPORT + cause]:
            summary[f"reports_rejected_{cause}"] = events[REPORT + cause]
    return summary
