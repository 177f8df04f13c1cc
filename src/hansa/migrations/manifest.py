"""Converts the content of a run folder's ``manifest.json``."""

from __future__ import annotations

from typing import Any


def upgrade_manifest(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest with today's keys. Up to 0.8.0, the output checker's ``check_inference`` was stored as ``at_node``.

    >>> upgrade_manifest({"simulation": {"node": {"min_rows": 5, "at_node": True}}})
    {'simulation': {'node': {'min_rows': 5, 'check_inference': True}}}
    """
    match stored:
        case {"simulation": {"node": {"at_node": checks_inference, **checker}} as simulation}:
            node = {**checker, "check_inference": checks_inference}
            return {**stored, "simulation": {**simulation, "node": node}}

    return stored
