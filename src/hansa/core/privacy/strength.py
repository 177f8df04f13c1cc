"""When the parameters of a differential privacy guarantee are too large to protect anyone."""

from __future__ import annotations

from typing import Final

MAX_STRONG_EPSILON: Final = 10.0
"""The largest epsilon that counts as a protection. It already allows a likelihood ratio of over 20,000."""
MIN_WEAK_DELTA: Final = 1e-3
"""The smallest delta that counts as weak. A mechanism that publishes one record in a thousand satisfies it."""


def describe_weakness(epsilon: float, delta: float) -> str:
    """Return a clause that says why (epsilon, delta)-DP protects little or nothing; empty if it is strong.

    >>> describe_weakness(3.0, 1e-5), describe_weakness(1000.0, 1e-5)
    ('', 'this guarantee is very weak: an epsilon of 1000 is above 10, and can leave single records recognizable')
    """
    if delta >= 1:
        return "this is no guarantee: a delta of 1 or more allows every record to be published"

    causes = []
    if not epsilon <= MAX_STRONG_EPSILON:
        causes.append(
            f"an epsilon of {epsilon:.4g} is above {MAX_STRONG_EPSILON:g}, and can leave single records recognizable"
        )
    if delta >= MIN_WEAK_DELTA:
        causes.append(f"a delta of {delta:.3g} allows each record to be published with that probability")

    if not causes:
        return ""
    return f"this guarantee is very weak: {'; '.join(causes)}"
