"""The aggregation of a plan that names none."""

from __future__ import annotations

from typing import Any, cast

from hansa.config import registry
from hansa.core.protocol import Aggregation, Protocol
from hansa.core.terms import PartyShare
from hansa.core.update import UNREACHED_CLIP_NORM
from hansa.plan.defaults.draft import PlanDraft
from hansa.plan.defaults.filling import fill_parts
from hansa.plan.defaults.implied_parts import make_plain_mean


def choose_default_aggregation(plan: PlanDraft) -> Aggregation[Any, Any]:
    """Return the secure sum that gives the result of ``mean()``, or ``mean()`` itself if the protocol cannot use one."""
    protocol = plan.protocol
    if "aggregation" not in protocol.uses or not protocol.can_sum_securely(plan.learner):
        return make_plain_mean()

    # A client-level budget later replaces the plain mean by a secure sum with distributed noise.
    budget = fill_parts(plan, ["privacy"]).privacy
    has_client_budget = getattr(budget, "unit", "") == "client"
    if has_client_budget or _has_one_contributor(protocol):
        return make_plain_mean()

    make_secure_sum = registry.find("stages", "secure_sum")
    secure_sum: Aggregation[Any, Any]
    if protocol.sums:
        secure_sum = make_secure_sum()
    else:
        clip = registry.find("stages", "clip")(UNREACHED_CLIP_NORM, reports_clipping=False)
        secure_sum = cast("Aggregation[Any, Any]", clip | make_secure_sum(weights="examples"))
    return secure_sum


def _has_one_contributor(protocol: Protocol) -> bool:
    """Return whether a round has a single party, which a secure sum cannot hide."""
    terms = protocol.terms()
    if terms.named is not None:
        return len(terms.named) == 1
    return not isinstance(terms.cohort, PartyShare) and terms.cohort == 1
