"""What a node's audit log says about a run's plan and data; :mod:`hansa.deployment.audit_log.run_terms` reads it."""

from __future__ import annotations

import json
import math
import textwrap
from collections.abc import Sequence
from typing import Final

from hansa.core.table.run_schema import RunSchema
from hansa.data.site.binding import Binding
from hansa.deployment.guard.run_facts import find_column_options, reads_option
from hansa.deployment.guard.shared_names import list_shared
from hansa.deployment.wire.definitions import Definitions
from hansa.deployment.wire.worker_messages import Described
from hansa.privacy.query_text import format_driver_queries, format_query, format_study

_MAX_LIST_BYTES: Final = 8000
"""The size of the columns or queries in one record, well below the log's limit for a line. Further ones are counted."""
_MAX_LIST_ITEMS: Final = 150
"""Their number, below the log's limit for a list."""
_MIN_QUERY_CHARS: Final = 100
_MAX_SHARED_CHARS: Final = 500


def describe_plan(described: Described | None) -> dict[str, object]:
    """Return the fields that say what a run computes, and under which DP guarantee."""
    if described is None or described.statement is None:
        return {}

    statement = described.statement
    fields = describe_definitions(described.summary.definitions) | describe_purpose(described)
    query = statement.settings.get("protocol", {}).get("query")
    study = format_study(query or {})
    if study:
        fields["question"] = f"study: {', '.join(study)}"
    elif query:
        fields["question"] = format_query(query)
    else:
        fields["method"] = "; ".join(part for part in (statement.method, statement.model) if part)

    queries = study or format_driver_queries(statement.settings)
    if queries:
        fields["queries"] = _share_record([f"{name} ({text})" for name, text in queries.items()])

    if not statement.dp:
        return fields | {"privacy": "none"}

    guarantees = "; ".join(claim.format(claim.epsilon) for claim in statement.dp)
    fields["privacy"] = ". ".join((guarantees, *statement.rating.warnings))

    first = statement.dp[0]
    if first.epsilon is not None and math.isfinite(first.epsilon):  # the log holds only finite numbers
        fields |= {"epsilon": first.epsilon, "delta": first.delta}
    return fields


def describe_purpose(described: Described | None) -> dict[str, object]:
    """Return the field with a plan's purpose; none if it states no purpose, or could not be read."""
    if described is None or described.statement is None or not described.statement.purpose:
        return {}
    return {"purpose": described.statement.purpose}


def describe_definitions(definitions: Definitions | None) -> dict[str, object]:
    """Return the fields with the digest and the text of a plan's definitions; none if it has no definitions."""
    if definitions is None:
        return {}
    return {"definitions": definitions.digest, "expressions": _share_record(definitions.list_lines())}


def describe_data_use(described: Described | None, binding: Binding | None) -> dict[str, object]:
    """Return the fields that say which columns and how many rows a run reads; none if its data was not loaded."""
    if described is None or not described.data_use:
        return {}

    use = described.data_use
    queried = {name for columns in use.columns_by_query or () for name in columns}
    definitions = described.summary.definitions
    defined_from = definitions.columns if definitions else ()

    # Besides its features, a run reads columns that the binding names, such as the target.
    bound: set[str] = set()
    column_options = {} if binding is None else find_column_options(binding)
    for option, names in column_options.items():
        if reads_option(option, is_query=described.summary.only_queries, is_vertical="guest" in described.roles):
            bound.update(names)

    columns = [*use.columns, *sorted({*queried, *defined_from, *bound} - set(use.columns))]
    return {"columns": _fit_to_record(columns), "rows": use.rows}


def describe_sharing(shared: RunSchema | None) -> dict[str, object]:
    """Return the field that lists the names which an acceptance of the run discloses; none if the data has no schema."""
    if shared is None:
        return {}
    return {"shares": _fit_to_record([textwrap.shorten(line, _MAX_SHARED_CHARS) for line in list_shared(shared)])}


def _share_record(texts: Sequence[str]) -> list[str]:
    """Cut each text to an equal share of a record, so that a long one cannot push the others out of it."""
    width = max(_MIN_QUERY_CHARS, _MAX_LIST_BYTES // (2 * len(texts)))
    return _fit_to_record([textwrap.shorten(text, width) for text in texts])


def _fit_to_record(texts: Sequence[str]) -> list[str]:
    """Return as many of the texts as fit into a record, followed by the number of the others."""
    kept: list[str] = []
    size = 0
    for text in texts:
        size += len(json.dumps(text)) + 1
        if size > _MAX_LIST_BYTES or len(kept) == _MAX_LIST_ITEMS:
            kept.append(f"and {len(texts) - len(kept):,} more")
            break
        kept.append(text)

    return kept
