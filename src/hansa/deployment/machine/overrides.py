"""The environment variables that override ``hub.toml`` and ``node.toml``.

A container's ports, mounts and GPUs are fixed outside the settings file. These variables pass them in, so that the owner's file
needs no change. None of them sets a policy or binds data.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.transport.settings import Tunnel


def _name_variables(table: str, kind: type[Any]) -> dict[str, str]:
    return {f"{table}.{setting.name}": f"HANSA_{table}_{setting.name}".upper() for setting in fields(kind)}


_MONITORING: Final = {"metrics_listen": "HANSA_METRICS_LISTEN", "log_format": "HANSA_LOG_FORMAT"}
HUB_VARIABLES: Final = {
    **_MONITORING,
    "listen": "HANSA_HUB_LISTEN",
    "address": "HANSA_HUB_ADDRESS",
    **_name_variables("tunnel", Tunnel),
}
"""The variable of each setting of a hub that has one, by the setting's dotted path."""
NODE_VARIABLES: Final = {
    **_MONITORING,
    "limits.gpus": "HANSA_LIMITS_GPUS",
    **_name_variables("gateway", GatewaySettings),
}
"""The same for a node."""


def apply_overrides(document: dict[str, Any], variables: Mapping[str, str]) -> None:
    """Write the values of variables into a parsed settings file, before it is validated.

    Args:
        document: the file's tables.
        variables: the names of variables that are set, by the dotted path of their setting.
    """
    for path, variable in variables.items():
        table_name, _, key = path.rpartition(".")
        table = document.setdefault(table_name, {}) if table_name else document
        if isinstance(table, dict):  # the validation reports anything else
            table[key] = _parse_value(os.environ[variable])


def _parse_value(text: str) -> object:
    """Read a number, a list or a quoted string as JSON. Any other text stands for itself."""
    try:
        return json.loads(text)
    except ValueError:
        return text
