"""A plan's analytics queries as text, for ``hansa explain``, a node's approval screen and its audit log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.config.sequences import format_sequence
from hansa.config.toml import inline, tables_of, to_toml
from hansa.errors import ConfigError

_LISTS_OF_TIMES: Final = ("grid", "report_at")
_QUERIES_WITH_TIMES: Final = ("survival", "cox")
"""The queries that read a sequence as its list. To any other component, it would be text."""


def format_query(query: Mapping[str, Any]) -> str:
    """Return an analytics query as ``name: key = value, ...``."""
    query = _abbreviate_times(_drop_unset(query))
    settings = ", ".join(f"{key} = {inline(value)}" for key, value in query.items() if key != "name")
    return f"{query.get('name', '')}: {settings}".removesuffix(": ")


def format_study(query: Mapping[str, Any]) -> dict[str, str]:
    """Return each analysis and variable of a study, by its name; nothing for any other query."""
    if query.get("name") != "study":
        return {}

    lines = {name: format_query(analysis) for name, analysis in query["analyses"].items()}
    for name, variable in query.get("variables", {}).items():
        if isinstance(variable, str):
            lines[f"variable {name}"] = inline(variable)
        else:
            lines[f"variable {name}"] = ", ".join(f"{key} = {inline(value)}" for key, value in variable.items())
    return lines


def _drop_unset(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a query's settings without the empty ones, also in the queries that it holds."""
    return {
        key: _drop_unset(value) if isinstance(value, Mapping) else value
        for key, value in settings.items()
        if value not in (None, [], {})
    }


def _abbreviate_times(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a query's settings with each evenly spaced list of times as a sequence, since a daily grid would fill pages."""
    reads_sequences = settings.get("name") in _QUERIES_WITH_TIMES
    abbreviated = dict(settings)
    for key, value in settings.items():
        if isinstance(value, Mapping):
            abbreviated[key] = _abbreviate_times(value)
        elif reads_sequences and key in _LISTS_OF_TIMES and isinstance(value, list | tuple):
            abbreviated[key] = format_sequence(value) or value
    return abbreviated


def abbreviate_plan(text: str) -> str:
    """Return a plan's TOML with its queries' evenly spaced times as sequences, which leaves its digest unchanged."""
    try:
        tables = tables_of(text)
        abbreviated = {**tables, "protocol": _abbreviate_times(tables["protocol"])}
        if abbreviated == tables:
            return text

        # The text is untrusted, and an owner approves what is shown, so check that the result means the same.
        written = to_toml(abbreviated)
        return written if tables_of(written) == abbreviated else text
    except ConfigError, AttributeError, KeyError, TypeError:  # the text is no valid plan
        return text


def format_driver_queries(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the queries that a driver may run, by their names in the plan, given the ``settings`` of its statement."""
    protocol = settings.get("protocol", {})
    if protocol.get("name") != "driver":
        return {}
    return {name: format_query(query) for name, query in protocol.get("queries", {}).items()}
