"""Resumes a simulation that began before 0.8.0 with the values that its edition put in place of stated ones.

Those releases took an argument that equals its class's default for one that was left out. For example,
``BoostedTrees(learning_rate=0.1)`` trained proposed trees with the edition's 0.3, and now trains them with 0.1. The same
program thus gives another plan, with which the stored state would not end as it began.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from hansa.config import schema
from hansa.config.spellings import renames_of
from hansa.config.stated import has_class_default
from hansa.errors import ConfigError
from hansa.plan.editions.filling import names_component
from hansa.plan.editions.setting_paths import Keys, find_settings, get_setting, states_setting, with_setting
from hansa.plan.editions.table import EDITIONS, Part

if TYPE_CHECKING:
    from hansa.plan import Plan

_LAST_AFFECTED_EDITION: Final = "0.7"
_PARTS: Final[tuple[Part, ...]] = ("protocol", "learner", "privacy")


def restore_replaced_settings(plan: Plan, stored_tables: Mapping[str, Any]) -> Plan:
    """Return the plan with which a run of an earlier release began, given that run's plan in the canonical spelling."""
    parts = {part: plan.get_original(part) for part in _PARTS}
    restored = dict(parts)
    stated_paths = []
    for part, component in parts.items():
        for keys, value in _find_replaced(part, component, stored_tables.get(part)).items():
            restored[part] = with_setting(restored[part], keys, value)
            if states_setting(component, keys):
                owner = get_setting(component, keys[:-1])
                setting = renames_of(type(owner)).standard(keys[-1])
                stated_paths.append(".".join([part, *keys[:-1], setting]))

    # A setting that was not stated can differ from the stored run as a consequence of one that was. If no stated setting
    # differs, the earlier release's fault cannot be the cause, so the user has changed the plan and nothing is restored.
    if not stated_paths:
        return plan

    warnings.warn(
        f"the run began under a release whose edition replaced the stated {', '.join(stated_paths)}, and it resumes as it"
        " began; start a new run to train with the stated values",
        stacklevel=2,
    )

    # A plan adapts its aggregation to its other parts and keeps noise that is already there, so it must start from the original.
    return replace(plan, aggregation=plan.get_original("aggregation"), **restored)


def _find_replaced(part: Part, component: Any, stored_table: Any) -> dict[Keys, Any]:
    """Return the settings that have their class's default in a component, and an edition's value in its stored table."""
    replaced = {}
    for keys, value in _list_edition_values(part, component):
        if not has_class_default(get_setting(component, keys[:-1]), keys[-1]):
            continue

        try:
            written = schema.write(with_setting(component, keys, value))
        except ConfigError:  # the value does not fit the other settings, so the stored run cannot have had it
            continue

        written_value = _look_up(written, keys)
        is_change = written_value != _look_up(schema.write(component), keys)
        if is_change and written_value == _look_up(stored_table, keys):
            replaced[keys] = value
    return replaced


def _list_edition_values(part: Part, component: Any) -> Iterator[tuple[Keys, Any]]:
    for row in EDITIONS[_LAST_AFFECTED_EDITION].rows:
        if row.part == part and names_component(row, component):
            for path, value in row.values.items():
                yield from ((keys, value) for keys in find_settings(component, path))


def _look_up(table: Any, keys: Keys) -> Any:
    for key in keys:
        table = table.get(key) if isinstance(table, Mapping) else None
    return table
