"""The DP claims in a privacy statement of 0.2.0, which stored only prose."""

from __future__ import annotations

import re
from typing import Final

from hansa.core.privacy.claim import DPClaim

REPLACE_ONE: Final = "has other data"
"""The words of 0.2.0 for replace-one adjacency."""
ADDS_OR_REMOVES_PARTY: Final = "one party is added or removed"
"""The words of 0.2.0 for client-level DP under add/remove adjacency."""
_CLAIM: Final = re.compile(
    r"epsilon (\d[\d.e+-]*)(?: at most for each party,| for each party,)? at delta (\d[\d.e+-]*), "
    rf"when one (party|example) (is added or removed|{REPLACE_ONE})"
)


def parse_claims(guarantee: str) -> tuple[DPClaim, ...] | None:
    """Return the claims in the prose; empty if it states no DP, None if it states DP without a readable epsilon."""
    claims = []
    for epsilon, delta, unit, change in _CLAIM.findall(guarantee):
        claim = DPClaim(
            unit="client" if unit == "party" else "example",
            adjacency="replace-one" if change == REPLACE_ONE else "add/remove",
            mechanism="",
            epsilon=float(epsilon),
            delta=float(delta),
        )
        claims.append(claim)

    if claims or "no differential privacy holds" in guarantee:
        return tuple(claims)
    return None
