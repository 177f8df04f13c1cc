"""Check that a ``[policy]`` table names only registered protocols, learners and stages, and settings that they have.

The checks read the parsed TOML before the schema does. They skip values of a wrong type, which the schema reports.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from hansa.config import registry, schema
from hansa.deployment.guard.policy.table import ANY, NODE_WIDE, STABLE
from hansa.errors import nearest


def check_policy_table(policy: Mapping[str, Any], note: schema.Note) -> None:
    """Report the unknown names in ``[policy]`` and its rules, and report and remove the rules' misplaced settings."""
    _check_policy_names(policy, "policy", note)

    rules = policy.get("rules")
    if isinstance(rules, list):
        for index, rule in enumerate(rules):
            if isinstance(rule, dict):
                _check_rule(rule, f"policy.rules[{index}]", note)


def _check_rule(rule: dict[str, Any], place: str, note: schema.Note) -> None:
    """Report a rule's unknown names. Settings that only ``[policy]`` may have are reported, and removed from ``rule``."""
    _check_policy_names(rule, place, note)
    for name in NODE_WIDE & rule.keys():
        note(place, f"{name} holds across all submitters; move it to [policy]")
        del rule[name]  # or the schema would also report it, as a misspelling


def _check_policy_names(policy: Mapping[str, Any], place: str, note: schema.Note) -> None:
    """Report the protocols, learners and stages in a policy or a rule that are not registered."""
    components = {"protocols": "protocol", "learners": "learner", "require_stages": "stage", "forbid_stages": "stage"}
    for setting, component in components.items():
        group = f"{component}s"
        registered = registry.names(group)
        entries = policy.get(setting)
        if not isinstance(entries, list):
            continue

        for entry in entries:
            name = entry.get("stage") if isinstance(entry, Mapping) else entry  # a required stage may have bounds
            is_wildcard = name in (ANY, STABLE) and component != "stage"
            if not isinstance(name, str) or is_wildcard:
                continue

            # The entry of a removed protocol allows nothing, and must not keep an upgraded machine from starting.
            if registry.is_removed(group, name):
                continue

            if name not in registered:
                note(f"{place}.{setting}", f"no {component} is named {name!r}; {registry.suggest(group, name)}")
            elif setting == "require_stages" and isinstance(entry, Mapping):
                _check_bounds(name, entry, place, note)


def _check_bounds(stage: str, required: Mapping[str, Any], place: str, note: schema.Note) -> None:
    """Report bounds on settings that the stage does not have, since they would reject every plan."""
    kind = registry.find("stages", stage)
    field_names = [item.name for item in fields(kind)] if is_dataclass(kind) else []

    bounded_names: set[str] = set()
    for key, bounds in required.items():
        if key in ("min", "max") and isinstance(bounds, Mapping):
            bounded_names.update(bounds)

    for name in bounded_names:
        if name not in field_names:
            suggestion = nearest(name, field_names)
            note(f"{place}.require_stages", f"the stage {stage!r} has no setting {name!r}; {suggestion}")
