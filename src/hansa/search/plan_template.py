"""The plan from which a grid derives its variants: the tables of a file, or a Python value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, final

from hansa import plan as plans
from hansa.config import registry
from hansa.errors import PlanError
from hansa.plan import Plan
from hansa.search.component_switch import select_kept_settings
from hansa.search.grid_design import SWITCHABLE, WHOLE_PLAN
from hansa.search.trial_runner import with_settings
from hansa.search.value_changes import change_plan, change_simulation, is_plain
from hansa.simulation.settings import TABLES, Simulation


@final
@dataclass(frozen=True, kw_only=True)
class PlanTemplate:
    """Builds the variants of one plan. That of a file holds only plain data, so any process can receive it.

    Args:
        settings: the simulation settings.
        plan: the plan, if it is a Python value.
        tables: otherwise, the tables of its file.
        file: that file, from whose folder its paths and modules are resolved.
        counts_bytes: whether the runs' traffic is a result, which an emulated secure sum would not give.
    """

    settings: Simulation
    plan: Plan | None = None
    tables: Mapping[str, Any] = field(default_factory=dict)
    file: Path = Path()
    counts_bytes: bool = False

    def build(self, changes: Mapping[str, Any]) -> tuple[Plan, Simulation]:
        """Return the plan and the simulation settings with changes by dotted path.

        Raises:
            ConfigError: the result is invalid.
        """
        simulation_changes = {path: value for path, value in changes.items() if get_table_name(path) in TABLES}
        settings = change_simulation(self.settings, simulation_changes)

        plan_changes = {path: value for path, value in changes.items() if path not in simulation_changes}
        plan = plan_changes.pop(WHOLE_PLAN, self.plan)
        if plan is None and is_plain(plan_changes):
            return self._parse(_change_tables(self.tables, plan_changes, self.file.parent)), settings

        if plan is None:
            plan = self._parse(self.tables)
        return change_plan(plan, plan_changes), settings

    def _parse(self, tables: Mapping[str, Any]) -> Plan:
        try:
            plan, _ = plans.parse(plans.to_toml(tables), TABLES, self.file.name, self.file.parent)
        except PlanError as error:
            # The lines are those of a text that the user never sees.
            mistakes = [re.sub(r"^line \d+: ", "", mistake) for mistake in error.mistakes]
            raise PlanError(mistakes, self.file.name) from None
        return plan


def get_table_name(path: str) -> str:
    """Return the first key of a dotted path, without an index."""
    return path.partition(".")[0].partition("[")[0]


def _change_tables(template: Mapping[str, Any], changes: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    tables = deepcopy(dict(template))
    for part, group in SWITCHABLE.items():
        new_name = changes.get(f"{part}.name")
        if isinstance(new_name, str) and part in tables:
            tables[part] = _switch_table(part, tables[part], registry.find(group, new_name))

    changed = with_settings(tables, changes, folder)
    return {key: value for key, value in changed.items() if value is not None}


def _switch_table(part: str, table: str | Mapping[str, Any], new_kind: type) -> dict[str, Any]:
    """Return the table of a protocol or learner with only the settings that carry over to another."""
    if isinstance(table, str):
        return {}

    old_kind = registry.find(SWITCHABLE[part], table["name"])
    settings = [key for key in table if key != "name"]
    return {key: table[key] for key in select_kept_settings(part, old_kind, new_kind, settings)}
