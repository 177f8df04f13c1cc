"""The rating of a run's differential privacy, which every screen shows alike.

A rating is computed when it is shown, and is not stored. So all stored runs are rated by the same rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import final

from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import describe_weakness
from hansa.privacy.claims import has_central_noise
from hansa.privacy.lineage import ModelGuarantee


@final
@dataclass(frozen=True)
class Rating:
    """How far a reader can rely on a run's differential privacy.

    Args:
        is_strong: whether a guarantee with small parameters covers whole records, in this run and in those that it
            builds on. Only then is it shown in green.
        warnings: a sentence for each guarantee whose epsilon or delta is too large.
        conditions: what the strong guarantees rely on and Hansa cannot enforce, each as a clause.
    """

    is_strong: bool
    warnings: tuple[str, ...]
    conditions: tuple[str, ...]


def rate_guarantee(claims: Sequence[DPClaim], model_guarantees: Sequence[ModelGuarantee] = ()) -> Rating:
    """Rate a run's DP claims. Each holds by itself, so one strong claim is enough.

    >>> rate_guarantee([DPClaim("example", "add/remove", "Gaussian", 1.0, 0.9)]).warnings
    ('This guarantee is very weak: a delta of 0.9 allows each record to be published with that probability.',)

    Args:
        claims: the claims of the run alone.
        model_guarantees: each claim composed with the run's ancestors; empty if there are none.
    """
    strong_claims = []
    warnings = []
    for index, claim in enumerate(claims):
        composed = model_guarantees[index] if model_guarantees else None
        warning = _warn_of_parameters(claim, composed)
        if warning:
            warnings.append(warning)
        elif _covers_whole_run(claim) and _covers_ancestors(composed) and not claim.has_public_noise:
            strong_claims.append(claim)

    conditions = []
    for claim in strong_claims:
        if has_central_noise(claim):
            conditions.append("the aggregating party adds the noise, and keeps the exact sum to itself")
        conditions += claim.assumptions

    return Rating(
        is_strong=bool(strong_claims),
        warnings=tuple(dict.fromkeys(warnings)),
        conditions=tuple(dict.fromkeys(conditions)),
    )


def _warn_of_parameters(claim: DPClaim, composed: ModelGuarantee | None) -> str:
    """Return a sentence on a claim that is weak alone, or once it is composed with the ancestors; empty otherwise."""
    # An unknown epsilon is no reason for a warning, but the delta may be.
    weakness = describe_weakness(claim.epsilon or 0.0, claim.delta)
    if weakness:
        return f"{weakness.capitalize()}."

    if composed is not None and composed.epsilon is not None:
        weakness = describe_weakness(composed.epsilon, composed.delta)
    return f"With the earlier runs, {weakness}." if weakness else ""


def _covers_whole_run(claim: DPClaim) -> bool:
    """Return whether a claim has a known epsilon for all rounds, and protects more than the records' labels."""
    return claim.epsilon is not None and not claim.is_per_round and claim.unit != "label"


def _covers_ancestors(composed: ModelGuarantee | None) -> bool:
    return composed is None or not (composed.voided_by or composed.not_covered)
