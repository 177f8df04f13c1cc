"""Whether a plan's model gets the bends that its ``[preparation]`` asks for; see :mod:`hansa.core.model.bends`."""

from __future__ import annotations

from hansa.core.model.bends import SupportsBends
from hansa.core.protocol import get_protocol_facts
from hansa.plan.preparation import BENDS, PlanParts


def has_bends(plan: PlanParts) -> bool:
    """Return whether a plan asks for bends, and its protocol and learner can train them."""
    return bool(plan.preparation.get(BENDS)) and not _explain_unsupported(plan)


def list_bend_warnings(plan: PlanParts) -> list[str]:
    """Warn if a plan asks for bends that have no effect.

    That is no error, because ``hansa init --private`` writes ``bends``, and users then change the plan's learner or protocol.
    """
    # The plan of an evaluation only describes the bends that its model already has.
    scores_finished_model = get_protocol_facts(plan.protocol).scored_model is not None
    if not plan.preparation.get(BENDS) or scores_finished_model:
        return []

    reason = _explain_unsupported(plan)
    return [f"[preparation] bends has no effect, because {reason}; remove it"] if reason else []


def _explain_unsupported(plan: PlanParts) -> str:
    if not isinstance(plan.learner, SupportsBends):
        return "only the learners linear, softmax and mlp support bends"
    if plan.protocol.compares_sites:
        return "a comparison of sites takes each site's model as it is"
    if not plan.protocol.agrees_on_scaling:
        return f"the sites of this {type(plan.protocol).__name__} plan do not agree on a model's inputs"
    return ""
