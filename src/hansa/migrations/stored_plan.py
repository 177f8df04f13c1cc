"""Converts the plan that a release up to 0.8.0 stored with a run into a resolved plan.

Such a text has no ``format``. It has the former keys, and omits each setting that had its class's default at the time. The run's digest
is in its records, and is never computed from the converted text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from hansa.config.text_files import STRING_OR_COMMENT
from hansa.config.toml import NONE, PLAN_FORMAT, parse_toml, tables_of, to_toml
from hansa.core.table.codebook_keys import to_file_keys
from hansa.errors import ConfigError
from hansa.migrations.settings_files import upgrade_plan

_NULL: Final = re.compile(rf"{STRING_OR_COMMENT.pattern}|=[ \t]*+null\b", re.DOTALL)
"""Matches ``= null``, which 0.2.0 wrote although it is not TOML. It also matches strings and comments, so that they are skipped."""


def upgrade_text(text: str) -> str:
    """Return a stored plan in today's form. A damaged text is returned as it is, for its reader to report.

    >>> upgrade_text('protocol = { name = "ditto", pull = 0.5 }').splitlines()[:5]
    ['format = "hansa.plan/2"', '', '[protocol]', 'name = "ditto"', 'lam = 0.5']
    """
    if not text or text.startswith("format = "):
        return text

    without_null = _NULL.sub(lambda match: f"= {NONE}" if match[0].startswith("=") else match[0], text)
    try:
        tables = parse_toml(without_null)
        if "format" in tables:
            return text
        return to_toml({"format": PLAN_FORMAT, **upgrade_tables(tables)})
    except ConfigError, AttributeError, TypeError:  # `to_toml` expects a plan's types
        return text


def upgrade_tables(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return some or all tables of a stored plan in today's form, as a manifest, a statement or a model file has them."""
    protocol = tables.get("protocol")
    if isinstance(protocol, Mapping) and protocol.get("name") == "dpsgd":
        # Release 0.1.0 stored an aggregation, which this protocol never used.
        tables = {key: value for key, value in tables.items() if key != "aggregation"}
        tables["protocol"] = {**protocol, "name": "d_psgd"}

    upgraded = upgrade_plan(tables, is_stored=True)
    if isinstance(upgraded.get("codebook"), Mapping):
        upgraded["codebook"] = to_file_keys(upgraded["codebook"])
    return upgraded


def trains_unprepared(text: str) -> bool:
    """Return whether a stored plan trains at sites without a ``[preparation]``, as a plan without an edition did.

    Its sites' bindings decided what each plan now decides, so its run would continue on other examples.

    >>> trains_unprepared('protocol = { name = "fedavg" }\\nlearner = { name = "softmax" }')
    True
    """
    match tables_of(upgrade_text(text)):
        case {"preparation": _} | {"protocol": {"name": "fleet"}}:
            return False
        case tables:
            return "learner" in tables


def upgrade_learner(table: Any) -> Any:
    """Return the learner of a model file in today's form."""
    return upgrade_tables({"learner": table})["learner"]


def upgrade_protocol(table: Any) -> Any:
    """Return the protocol that a part of a split network records in today's form.

    >>> upgrade_protocol({"name": "split_network", "width": 4})["bottom"]["hidden"]
    [16]
    """
    return upgrade_tables({"protocol": table})["protocol"]


def upgrade_status(status: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a run's ``status.json`` with the settings of its privacy statement in today's form."""
    match status:
        case {"statement": {"settings": dict(settings)} as statement}:
            return {**status, "statement": {**statement, "settings": upgrade_tables(settings)}}
    return status
