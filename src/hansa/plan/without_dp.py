"""The plan that a private plan would have been without DP, with which a rehearsal compares it.

A plan does not record which of its settings were defaults, and those of a private plan suit noise. So the other plan is read
from the file's tables.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from hansa.config import schema
from hansa.config.toml import to_toml
from hansa.core.protocol import get_protocol_facts
from hansa.errors import ConfigError
from hansa.plan.editions.table import EDITIONS
from hansa.plan.plan import Plan, parse

_DP_SETTINGS: Final = {
    "protocol": ("record_level_dp", "ranges", "tight_noise", "guided_splits"),
    "learner": ("dp_sgd",),
}
_STARTER_STOPPING: Final = {"evaluation": {"parties_every": 10}, "stop": {"metric": "party_loss", "patience": 1}}
"""For boosting that does not stop by itself. Deep trees would otherwise overfit, and make privacy look cheap."""


def read_without_dp(plan: Plan, document: Mapping[str, Any], folder: Path) -> Plan | None:
    """Return the same job without DP, given a plan with its file's tables and folder; None if it gets no comparison.

    That needs a budget, and one global model of a built-in learner that is trained from scratch.
    """
    edition = EDITIONS.get(document.get("defaults", ""))
    if edition is None or not edition.compares_without_dp or plan.privacy is None or "inputs" in document:
        return None

    can_evaluate = get_protocol_facts(plan.protocol).can_evaluate_privately
    if can_evaluate is None or not can_evaluate(plan.learner):
        return None

    tables = {key: value for key, value in document.items() if key not in ("privacy", "simulation", "attack")}
    for part, dp_settings in _DP_SETTINGS.items():
        table = {"name": tables[part]} if isinstance(tables[part], str) else tables[part]
        tables[part] = {key: value for key, value in table.items() if key not in dp_settings}

    is_boosting = schema.display_name(type(plan.protocol)) == "boosting"
    if is_boosting:  # it changes no tree, and only the noise allowed a plan without a secure sum
        tables["aggregation"] = [{"name": "secure_sum"}]

    try:
        plain_plan = _parse_quietly(tables, folder)
        has_fixed_length = bool(tables["protocol"].keys() & {"rounds", *_STARTER_STOPPING})
        if is_boosting and not has_fixed_length and not get_protocol_facts(plain_plan.protocol).own_patience:
            tables["protocol"] |= _STARTER_STOPPING
            plain_plan = _parse_quietly(tables, folder)
    except ConfigError:  # the job exists only with its budget
        return None

    # A pipeline with a noise stage of its own has no obvious counterpart.
    return None if plain_plan.dp_unit else plain_plan


def _parse_quietly(tables: Mapping[str, Any], folder: Path) -> Plan:
    with warnings.catch_warnings(action="ignore"):
        plan, _ = parse(to_toml(tables), {}, folder=folder)
    return plan
