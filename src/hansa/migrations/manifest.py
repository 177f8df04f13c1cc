"""Converts the content of a run folder's ``manifest.json``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from hansa.migrations.settings_files import upgrade_keys, upgrade_plan
from hansa.migrations.stored_plan import upgrade_tables

FIRST_FORMAT: Final = "hansa.run-manifest/1"

_CLASSES_WITH_ALIASES: Final = re.compile(r"learner|aggregation\[\d+\].*")
"""The paths of a user's learner and stages. Up to 0.8.0, Hansa added former names to their classes, which entered the digests."""
_PARTITIONERS: Final = {"Dirichlet": "partitioners.dirichlet", "QuantitySkew": "partitioners.quantity_skew"}
"""The partitioners with a renamed setting. A manifest knows them by their classes."""


def upgrade_manifest(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest with today's keys, and with the former defaults that its plan omits.

    >>> upgrade_manifest({"simulation": {"node": {"min_rows": 5, "at_node": True}}})
    {'simulation': {'node': {'min_rows': 5, 'check_inference': True}}}
    >>> upgrade_manifest({"simulation": {"node": {"rules": {}}}})
    {'simulation': {'node': {'rules': {'check_implied_counts': True}}}}
    """
    if stored.get("format") not in (None, FIRST_FORMAT):
        return stored

    upgraded = dict(stored)
    if isinstance(stored.get("plan"), Mapping):
        upgraded["plan"] = upgrade_tables(stored["plan"])
    if isinstance(stored.get("simulation"), Mapping):
        upgraded["simulation"] = _upgrade_simulation(stored["simulation"])
    if isinstance(stored.get("data"), Mapping):
        upgraded["data"] = {role: _upgrade_data(record) for role, record in stored["data"].items()}
    if stored.get("format") == FIRST_FORMAT and isinstance(stored.get("portable"), Mapping):
        upgraded["compared_by_source"] = [path for path in stored["portable"] if _CLASSES_WITH_ALIASES.fullmatch(path)]
    return upgraded


def _upgrade_simulation(simulation: Mapping[str, Any]) -> dict[str, Any]:
    upgraded = dict(simulation)
    match simulation:
        case {"node": {"at_node": checks_inference, **checker}}:
            upgraded["node"] = {**checker, "check_inference": checks_inference}

    match upgraded:
        case {"node": {"rules": dict(rules)} as node}:  # this rule was omitted if it was true
            upgraded["node"] = {**node, "rules": {"check_implied_counts": True, **rules}}

    if "attacks" in simulation:
        upgraded |= upgrade_plan({"attacks": simulation["attacks"]})
    return upgraded


def _upgrade_data(record: Any) -> Any:
    """Upgrade the record of one role's data, whose ``source`` and ``settings`` come from a plan's ``[data]``."""
    match record:
        case {"source": dict(source)}:
            record = {**record, "source": upgrade_plan({"data": source})["data"]}

    match record:
        case {"settings": {"partition": {"name": str(name)} as partition} as settings}:
            table = _PARTITIONERS.get(name, f"partitioners.{name}")
            record = {**record, "settings": {**settings, "partition": upgrade_keys(table, partition)}}
    return record
