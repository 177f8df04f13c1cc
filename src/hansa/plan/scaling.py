"""Where a plan's scales and fill values come from: the sites' agreement before round 1, or the public codebook."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from hansa.config import schema
from hansa.core.capabilities import get_learner_facts
from hansa.core.introspection import implements
from hansa.core.learner import TreeLearner
from hansa.core.learner.optional import SupportsScaling, SupportsTargetScaling
from hansa.core.model.scaling import UNSCALED, ScalingRequest
from hansa.core.pipeline import stages
from hansa.errors import PlanError
from hansa.plan.preparation import AUTO, PlanParts, get_stated_options, may_read_table

_PLAIN_SECURE_SUMS: Final = frozenset({"secure_sum", "encrypted_sum", "two_server_sum"})


def adapt_to_scaling(plan: PlanParts) -> dict[str, Any]:
    """Return the plan's protocol with its :class:`ScalingRequest`, and the codebook with the entries that it implies.

    Raises:
        PlanError: a regression under differential privacy lacks a public scale for its target.
    """
    trains_on_table = "learner" in plan.protocol.uses and may_read_table(plan.data)
    if not trains_on_table or isinstance(plan.learner, TreeLearner):
        return {"protocol": plan.protocol.with_scaling(ScalingRequest())}

    options = get_stated_options(plan)
    standardize = options.get("standardize")
    can_carry = plan.protocol.agrees_on_scaling and implements(plan.learner, SupportsScaling)

    # A secure sum of moments has no noise, and it would bypass the defence of a secure sum against Byzantine parties.
    names = {schema.display_name(type(stage)) for stage in stages(plan.aggregation)}
    may_combine = not plan.aggregation.is_secure or bool(names & _PLAIN_SECURE_SUMS)
    request = ScalingRequest()
    codebook = plan.codebook
    if can_carry and may_combine and not plan.dp_unit and standardize != "party":
        request = ScalingRequest(standardize in (AUTO, "global"), options.get("missing") in (AUTO, "mean"))
    elif standardize == AUTO:
        codebook = {column: _complete_entry(entry) for column, entry in codebook.items()}

    is_survival = get_learner_facts(plan.learner).loss == "survival"
    if can_carry and standardize == AUTO and not is_survival and implements(plan.learner, SupportsTargetScaling):
        target = plan.target or options.get("target", "")
        entry = codebook.get(target, {})
        request = request._replace(target=(entry.get("mean", UNSCALED[0]), entry.get("deviation", UNSCALED[1])))
        if plan.dp_unit and target and options.get("task") == "regression" and not (entry or plan.awaits_codebook):
            remedy = f'add "{target}" = {{ range = [MIN, MAX] }} under [codebook], or its mean and std'
            raise PlanError([f"under differential privacy, the target needs a public scale; {remedy}"])

    return {"protocol": plan.protocol.with_scaling(request), "codebook": codebook}


def _complete_entry(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return an entry in which a range implies the moments of a uniform distribution, and a mean the fill value.

    >>> _complete_entry({"range": [0, 12], "deviation": 2})
    {'range': [0, 12], 'deviation': 2, 'mean': 6.0, 'fill': 6.0}
    """
    completed = dict(entry)
    with suppress(TypeError, ValueError):  # there is no range, or an invalid one, which the codebook's reader reports
        low, high = entry.get("range", ())
        if -math.inf < low < high < math.inf:
            completed.setdefault("mean", (low + high) / 2)
            completed.setdefault("deviation", (high - low) / math.sqrt(12))

    if "mean" in completed:
        completed.setdefault("fill", completed["mean"])
    return completed
