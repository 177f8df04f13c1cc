"""Corruption bounds and thresholds of secure aggregation, derived from the plan's cohort.

The server chooses the roster of a round. It can drop honest clients before the key exchange and keep all of its
accomplices, so no bound on the corrupt clients may shrink with the roster. For a planned cohort of n, a roster of m and
a corrupt fraction gamma:

    c = max(1, floor(gamma * max(n, m)))    corrupt clients
    t = max(floor((m + c) / 2) + 1, c + 2)  clients that must agree on the survivors and stay in the sum

Any two sets of t clients share an honest one (2t - m > c), so the server cannot have two survivor lists confirmed. And
t >= c + 2 keeps two honest updates in every sum.

Reference: Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017, which
fixes t before the round.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

MIN_CLIENTS: Final = 3
"""The minimum size of a secure sum: of two clients, each could subtract its own update. Only a plan can waive it."""
NO_RECOVERY: Final = "@no dropout recovery"
"""An entry of a round context's ``told`` that raises t to m. SecAgg then omits the phases that recover from dropouts."""
NO_RENEWAL: Final = "@no key renewal"
"""An entry of ``told`` that rules out a key exchange in a sum with session keys, so that no client waits for its end."""


class RenewalNeeded(Exception):
    """A sum with :data:`NO_RENEWAL` has no result, because the clients lack matching session keys."""


def count_corrupt(cohort: int, fraction: float) -> int:
    """Return the number of clients that may collude with the server: at least one, unless ``fraction`` is 0."""
    return max(1, int(fraction * cohort)) if fraction else 0


def min_summands(cohort: int, fraction: float) -> int:
    """Return the minimum size of a sum that holds two honest updates, or the whole cohort if fewer than two are honest.

    >>> min_summands(4, 0.2), min_summands(20, 0.2), min_summands(100, 0.2)
    (3, 6, 22)
    """
    if cohort == 2:
        return cohort
    return max(MIN_CLIENTS, min(count_corrupt(cohort, fraction) + 2, cohort))


def survivor_threshold(roster: int, cohort: int, fraction: float) -> int:
    """Return t, the number of clients of a roster that must confirm the same survivors.

    >>> [survivor_threshold(size, size, 0.2) for size in (3, 4, 10, 100)]
    [3, 3, 7, 61]
    >>> survivor_threshold(8, 10, 0.2), survivor_threshold(50, 100, 0.2)
    (6, 36)
    """
    cohort = max(cohort, roster)
    intersecting_quorum = (roster + count_corrupt(cohort, fraction)) // 2 + 1
    return max(intersecting_quorum, min_summands(cohort, fraction))


@lru_cache(maxsize=64)
def count_honest(quorum: int, cohort: int, fraction: float) -> int:
    """Return the minimum number of honest updates in a sum of at least ``quorum``, over all acceptable rosters.

    >>> count_honest(3, 3, 0.2), count_honest(4, 4, 0.2), count_honest(50, 100, 0.2)
    (2, 3, 30)
    """
    quorum = max(quorum, min_summands(cohort, fraction))

    # Beyond 2 * quorum the threshold exceeds the quorum, and t - c grows with the roster.
    honest_counts = []
    for roster in range(quorum, 2 * quorum + 1):
        summands = max(quorum, survivor_threshold(roster, cohort, fraction))
        n_corrupt = count_corrupt(max(cohort, roster), fraction)
        honest_counts.append(summands - n_corrupt)

    return min(honest_counts)
