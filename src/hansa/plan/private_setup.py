"""Which plans can learn their codebook under DP, and how the learned entries join those that a plan states."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.config import schema
from hansa.core.table.spelling import fold
from hansa.plan.preparation import PlanParts, may_read_table, prepares_examples

_LEARNERS: Final = ("boosted_trees", "linear", "softmax", "mlp")
"""Their shape follows the data, and a user's own model would not fit a number of features that is not known in advance."""


def lacks_entries(fields: Mapping[str, Any]) -> bool:
    """Return whether the codebook that a plan states may lack a column that it reads, given the plan's fields."""
    if not fields.get("features"):
        return True

    stated = fields.get("codebook", {}).keys() - (fields.get("learned_codebook") or {}).keys()
    stated |= set(fields.get("embeddings", ()))  # their features have a public scale
    names = list(fields["features"])
    if "threshold" not in fields["preparation"] and not fields.get("targets"):
        names.append(fields.get("target", ""))
    return not set(map(fold, names)) <= set(map(fold, stated))


def explain_no_setup(fields: Mapping[str, Any]) -> str:
    """Return why a plan with a privacy budget cannot have a private setup; empty if it can."""
    protocol = fields["protocol"]
    if fields["privacy"].unit != "example":
        return 'it needs unit = "example"'
    has_target = fields.get("target") or fields.get("targets")
    if not has_target or not fields["preparation"] or not may_read_table(fields.get("data")):
        return "it needs tables, and a plan with a target and defaults"
    if not prepares_examples(protocol) or protocol.driver or protocol.terms().has_devices or fields.get("code"):
        return "it needs a built-in horizontal protocol among sites"
    if schema.display_name(type(fields.get("learner"))) not in _LEARNERS:
        return f"it needs one of the learners {', '.join(_LEARNERS)}"
    if fields.get("inputs"):
        return "an earlier model keeps its encoding, so copy that run's codebook.toml into the plan"
    return ""


def respell_entries(learned: Mapping[str, Mapping[str, Any]], stated: Mapping[str, Any], target: str) -> dict[str, Any]:
    """Return the learned entries with the plan's spelling of the target. None replaces one that the owners have approved."""
    approved = set(map(fold, stated))
    return {
        target if fold(name) == fold(target) else name: entry
        for name, entry in learned.items()
        if fold(name) not in approved
    }


def list_setup_entries(plan: PlanParts) -> dict[str, Any]:
    """Return the entries that a plan's setup has learned, with the target's even if the plan states that; none without a setup."""
    if not plan.learned_codebook:
        return {}

    stated_target = {name: entry for name, entry in plan.stated_codebook.items() if name == plan.target}
    return {**stated_target, **plan.learned_codebook}
