"""The DP claims of earlier releases: 0.2.0 stored only prose, and up to 0.6.0 a claim's words carried its facts."""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from hansa.core.privacy.claim import DPClaim, NoiseSource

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


def upgrade_claim(claim: DPClaim) -> DPClaim:
    """Return a claim with the fields that 0.7.0 has added. One that has its ``noise_source`` is unchanged."""
    if claim.noise_source is not None:
        return claim

    metric_exclusions = tuple(text for text in claim.exclusions if text.startswith("test metrics"))
    return replace(
        claim,
        noise_source=_read_noise_source(claim.mechanism),
        is_per_round="per round" in claim.note,
        metric_exclusions=metric_exclusions,
    )


def _read_noise_source(mechanism: str) -> NoiseSource:
    if mechanism.startswith(("central", "DP-FTRL")):
        return "aggregator"
    if mechanism.startswith("distributed"):
        return "shares"
    return "learner" if mechanism == "DP-SGD" else "sender"


def downgrade_claim(claim: DPClaim) -> DPClaim:
    """Return a claim without the fields that 0.7.0 has added."""
    return replace(claim, noise_source=None, is_per_round=False, metric_exclusions=(), has_public_noise=False)
