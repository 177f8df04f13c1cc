"""What a node's audit log says about a run's plan and data; :mod:`hansa.deployment.audit_log.run_terms` reads it."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, Final

from hansa.config.respell import to_standard
from hansa.config.toml import inline
from hansa.deployment.wire.worker_messages import Described

_MAX_COLUMN_BYTES: Final = 8000
"""The size of the column names in one record, well below the log's limit for a line. Further columns are counted."""
_MAX_COLUMNS: Final = 150
"""Their number, below the log's limit for a list."""


def format_query(query: Mapping[str, Any]) -> str:
    """Return an analytics query as ``name: key = value, ...``, in the standard spelling."""
    query = to_standard({"query": query})["query"]
    settings = ", ".join(f"{key} = {inline(value)}" for key, value in query.items() if key != "name" and value != [])
    return f"{query.get('name', '')}: {settings}".removesuffix(": ")


def describe_plan(described: Described | None) -> dict[str, object]:
    """Return the fields that say what a run computes, and under which DP guarantee."""
    statement = described.statement if described else None
    if statement is None:
        return {}

    fields: dict[str, object] = {}
    query = statement.settings.get("protocol", {}).get("query")
    if query:
        fields["question"] = format_query(query)
    else:
        fields["method"] = "; ".join(part for part in (statement.method, statement.model) if part)

    if not statement.dp:
        return fields | {"privacy": "none"}

    guarantees = "; ".join(claim.format(claim.epsilon) for claim in statement.dp)
    fields["privacy"] = ". ".join((guarantees, *statement.rating.warnings))

    first = statement.dp[0]
    if first.epsilon is not None and math.isfinite(first.epsilon):  # the log holds only finite numbers
        fields |= {"epsilon": first.epsilon, "delta": first.delta}
    return fields


def describe_data_use(described: Described | None) -> dict[str, object]:
    """Return the fields that say which columns and how many rows a run reads; none if its data was not loaded."""
    if described is None or not described.data_use:
        return {}

    use = described.data_use
    columns: list[str] = []
    size = 0
    for name in use.columns:
        size += len(json.dumps(name)) + 1
        if size > _MAX_COLUMN_BYTES or len(columns) == _MAX_COLUMNS:
            columns.append(f"and {len(use.columns) - len(columns):,} more")
            break
        columns.append(name)

    return {"columns": columns, "rows": use.rows}
