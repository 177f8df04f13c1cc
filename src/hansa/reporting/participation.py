"""The report's participation matrix: which parties contributed to each round, which dropped out, and why."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from hansa.artifacts.records import RoundRecord
from hansa.reporting import svg_charts
from hansa.reporting.html import count, key_value_table, paragraph

MAX_ROUNDS: Final = 50
"""The number of most recent rounds shown."""
MAX_PARTIES: Final = 30
"""The maximum number of parties shown, starting with those that missed the most rounds."""
_MAX_REASONS: Final = 10


def render_participation(records: Sequence[RoundRecord]) -> str:
    """Render the matrix and the dropout reasons; empty if no round records its invited parties.

    >>> records = [RoundRecord(n, {}, {}, "", 0.0, 0.1, invited={"north": "", "south": "no answer in time"}) for n in (1, 2)]
    >>> "no answer in time, 2 times" in render_participation(records)
    True
    """
    with_cohort = [record for record in records if record.invited]
    if not with_cohort:
        return ""

    invited: dict[str, None] = {}
    reasons: dict[str, Counter[str]] = {}
    for record in with_cohort:
        invited.update(dict.fromkeys(record.invited))
        for party, reason in [item for item in record.invited.items() if item[1]]:
            reasons.setdefault(party, Counter())[reason] += 1

    missed = Counter({party: reasons[party].total() if party in reasons else 0 for party in invited})
    last = with_cohort[-MAX_ROUNDS:]
    rows = {
        party: [None if party not in record.invited else not record.invited[party] for record in last]
        for party, _ in missed.most_common(MAX_PARTIES)
    }
    more = f"(most dropouts, of {len(missed):,} parties)" if len(missed) > MAX_PARTIES else ""
    caption = "Square: update aggregated. Cross: sampled, but no update aggregated. Blank: not sampled."
    explanations = [
        (party, "; ".join(f"{reason}, {count(times, 'time')}" for reason, times in reasons[party].most_common(3)))
        for party, times in missed.most_common(_MAX_REASONS)
        if times
    ]
    chart = svg_charts.matrix(f"Participation by round{more}", rows, [record.round for record in last], "round")

    return f'{paragraph(caption, "faint")}<div class="hero">{chart}</div>{key_value_table(explanations, ("party", "dropout reason"))}'
