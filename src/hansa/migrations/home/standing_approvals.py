"""Converts the terms of the standing approvals that releases up to 0.8.0 stored.

A term is the ``repr`` of a setting, under the setting's dotted name. Terms always had today's names, but the keys of a table were
sorted by their former ones. They are compared as text, so an approval would lapse over that order, or over a setting that is gone.
No value is changed, so the approval covers
only the runs that it covered before.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from hansa.deployment.store import Database
from hansa.migrations.settings_files import upgrade_plan

_WHOLE_TABLES: Final = ("aggregation", "privacy", "data", "codebook")
"""The tables that are one term each, and can have a renamed or removed key."""
_LISTED_TABLES: Final = ("protocol", "learner")
"""The tables of which each setting is a term."""


def convert_standing_approvals(database: Database) -> None:
    """Give the terms of each standing approval today's text."""
    for run, encoded in database.read("SELECT run, approval FROM standing_approvals"):
        with suppress(msgspec.DecodeError, LookupError, TypeError):  # its reader reports the damage
            approval = msgspec.msgpack.decode(encoded)
            approval["terms"] = upgrade_terms(approval["terms"])

            statement = "UPDATE standing_approvals SET approval = ? WHERE run = ?"
            database.write(statement, msgspec.msgpack.encode(approval), run)


def upgrade_terms(terms: Mapping[str, str]) -> dict[str, str]:
    """Return an approval's terms in today's text.

    >>> upgrade_terms({"learner.name": "'torch'", "learner.expected_fits": "None", "privacy": "{'unit': 'client', 'delta': 1e-05}"})
    {'learner.name': "'torch'", 'privacy': "{'delta': 1e-05, 'unit': 'client'}"}
    """
    upgraded = {}
    for name, text in terms.items():
        if name in _WHOLE_TABLES:
            upgraded[name] = _upgrade_table(name, text)
        elif not _is_removed(name, terms):
            upgraded[name] = text.replace("nodes (0.3.0 or later) report none", "nodes report none")
    return upgraded


def _upgrade_table(name: str, text: str) -> str:
    try:
        table = ast.literal_eval(text)
    except ValueError, SyntaxError:  # it holds an infinite number, and is left for the owner to approve again
        return text
    return repr(_sort_keys(upgrade_plan({name: table})[name]))


def _is_removed(name: str, terms: Mapping[str, str]) -> bool:
    """Return whether a term is a setting of the protocol or the learner that is gone, and had the value that is now in effect."""
    part, _, setting = name.partition(".")
    if part not in _LISTED_TABLES or setting == "name" or "." in setting:
        return False

    try:
        table = {"name": ast.literal_eval(terms[f"{part}.name"]), setting: ast.literal_eval(terms[name])}
    except KeyError, ValueError, SyntaxError:  # the term of a free setting names a kind of value
        return False
    return list(upgrade_plan({part: table})[part]) == ["name"]


def _sort_keys(value: Any) -> Any:
    """Return plain data with its keys sorted, as they are in a stored privacy statement."""
    if isinstance(value, dict):
        return {key: _sort_keys(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return [_sort_keys(item) for item in value]
    return value
