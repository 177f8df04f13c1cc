"""The DP claims of earlier releases: 0.2.0 stored only prose, and up to 0.6.0 a claim's words carried its facts."""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from hansa.core.privacy.claim import DPClaim

_REPLACE_ONE: Final = "has other data"
"""The words of 0.2.0 for replace-one adjacency."""
_CLAIM: Final = re.compile(
    r"epsilon (\d[\d.e+-]*)(?: at most for each party,| for each party,)? at delta (\d[\d.e+-]*), "
    rf"when one (party|example) (is added or removed|{_REPLACE_ONE})"
)


def parse_claims(guarantee: str) -> tuple[DPClaim, ...]:
    """Return the claims with a readable epsilon in the prose of 0.2.0. They name no mechanism, and quote the prose."""
    claims = []
    for epsilon, delta, unit, change in _CLAIM.findall(guarantee):
        claim = DPClaim(
            unit="client" if unit == "party" else "example",
            adjacency="replace-one" if change == _REPLACE_ONE else "add/remove",
            mechanism="",
            epsilon=float(epsilon),
            delta=float(delta),
            note=guarantee,
        )
        claims.append(claim)

    return tuple(claims)


def upgrade_claim(claim: DPClaim) -> DPClaim:
    """Return a claim with the fields that 0.7.0 has added. One that has its ``noise_source`` is unchanged."""
    if claim.noise_source is not None:
        return claim

    metric_exclusions = tuple(text for text in claim.exclusions if text.startswith("test metrics"))
    return replace(
        claim,
        is_per_round=claim.is_per_round or "per round" in claim.note,
        metric_exclusions=claim.metric_exclusions or metric_exclusions,
    )
