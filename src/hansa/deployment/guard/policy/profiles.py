"""The three profiles of disclosure control: the rules for which each stands, and what it promises."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from hansa.core.disclosure import DisclosureRules
from hansa.core.disclosure.rules import MIN_ROWS_ONLY, NEW_NODE_RULES
from hansa.privacy import phrases

if TYPE_CHECKING:
    from hansa.deployment.guard.policy.table import Policy
    from hansa.deployment.wire.worker_messages import Described

_CHECKED: Final = DisclosureRules()
_BEYOND_COUNTS: Final = (
    "max_parameters_per_row",
    "max_levels",
    "max_levels_per_row",
    "hide_empty_cells",
    "check_complements",
    "check_dominance",
)
"""The rules that protect more than small counts."""


def apply_profile(profile: str, rules: DisclosureRules) -> DisclosureRules:
    """Return the rules that hold under a profile, given the policy's ``disclosure`` table.

    A new ``node.toml`` lists every rule with its default. So ``"trusted"`` lifts the rules that have their default, and
    keeps a limit that the owner has changed.
    """
    if not profile:
        return rules
    if rules is MIN_ROWS_ONLY:  # the policy has no such table
        rules = _CHECKED
    if profile != "trusted":
        return rules

    unchanged = [
        name
        for name in _BEYOND_COUNTS
        if getattr(rules, name) in (getattr(_CHECKED, name), getattr(NEW_NODE_RULES, name))
    ]
    return replace(rules, **{name: getattr(MIN_ROWS_ONLY, name) for name in unchanged})


def has_open_sums(described: Described) -> bool:
    """Return whether a run shows another party this site's own sums or updates, without noise."""
    statement = described.statement
    if statement is None or phrases.SENDER_ADDS_NOISE in statement.visibility:
        return False
    return statement.shows_updates or described.summary.group_size == 1


def describe_promise(policy: Policy, data: str) -> str:
    """Return what a policy promises for a dataset. It follows from the settings, since each overrides the profile.

    >>> from hansa.deployment import Policy
    >>> describe_promise(Policy(profile="trusted"), "hearts")
    'Trusted: no released count is below 5. Contracts and the audit log cover the rest.'
    """
    budget = policy.limit_of(data)
    if budget is not None:
        return f"Private: all runs on this dataset together spend at most epsilon = {budget:g} per person."
    if policy.min_rows <= 1:
        return "Unchecked: min_rows = 1 allows results that rest on one person."

    rules = policy.disclosure
    has_all_rules = rules.check_training and rules.max_parameters_per_row and rules.check_complements
    if policy.profile == "trusted" or not has_all_rules:
        return f"Trusted: no released count is below {policy.min_rows}. Contracts and the audit log cover the rest."

    return (
        f"Checked: results are checked so that they do not reveal the values of fewer than {policy.min_rows} people."
        " This stops accidents, and not a determined analyst."
    )
