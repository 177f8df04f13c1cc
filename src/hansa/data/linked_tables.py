"""The setting ``tables``, with which an owner links further tables to a site's main table by its person column."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from hansa.config.connection_strings import redact
from hansa.config.source_strings import TABLE_SCHEMES, Source, add_scheme
from hansa.data.option_values import parse_mapping
from hansa.errors import DataError, nearest

_KEYS: Final = ("source", "person", "options", "columns")
_MAIN_OPTIONS: Final = (
    "target", "party", "missing", "categories", "drop_first", "codebook", "codebook_mismatch", "threshold", "task",
    "standardize", "split_by", "weight", "event", "event_value", "competing_value", "horizon", "exposure", "study", "tables", "test",
)  # fmt: skip
"""The options that describe examples, which only the rows of the main table become."""


def normalize_tables(tables: object, person: object) -> dict[str, dict[str, Any]]:
    """Return each table as its ``source`` and ``options``, given the main table's person column.

    >>> normalize_tables({"Labs": "labs.csv"}, "patient")
    {'labs': {'source': 'csv:labs.csv', 'options': {}}}

    Raises:
        DataError: the setting is invalid.
    """
    if not isinstance(tables, Mapping):
        raise DataError('tables must give each linked table a name and a source, as in tables.labs = "csv:labs.csv"')
    if not person:
        raise DataError("tables are linked by the person column; set person to its name")

    normalized = {}
    for name, written in tables.items():
        if not (isinstance(name, str) and name.isascii() and name.isidentifier()) or name.lower() in normalized:
            raise DataError(f"tables.{name}: each table needs a name of its own, of letters, digits and underscores")
        try:
            normalized[name.lower()] = _normalize_entry(
                written if isinstance(written, Mapping) else {"source": written}
            )
        except DataError as error:
            raise DataError(f"tables.{name}: {error}") from None
    return normalized


def _normalize_entry(entry: Mapping[str, Any]) -> dict[str, Any]:
    for key in entry:
        if key not in _KEYS:
            raise DataError(
                f"there is no setting '{key}', and those of a source go under options; {nearest(key, _KEYS)}"
            )
    if not isinstance(entry.get("options", {}), Mapping):
        raise DataError('options must be a table, such as { drop = "name" }')

    source = entry.get("source", "")
    in_query: Mapping[str, str] = {}
    if isinstance(source, Path) or not hasattr(source, "columns"):  # a data frame stays as it is
        source = add_scheme(str(source))
        parsed = Source.parse(source)
        if not parsed.is_table:
            raise DataError(f"source must be a table ({', '.join(TABLE_SCHEMES)}), not {redact(source)!r}")
        in_query = parsed.options

    options = dict(entry.get("options", {}))
    for key in ("person", "columns"):
        if key in entry and options.setdefault(key, entry[key]) != entry[key]:
            raise DataError(f"{key} and options.{key} are both set; remove one")
    for option, value in (*in_query.items(), *options.items()):
        allows_no_rows = option == "missing" and value == "keep"
        if option in _MAIN_OPTIONS and not allows_no_rows:
            raise DataError(f"the option {option} applies only to the main table; remove it")

    # A message would sort the keys of a mapping, but their order is that of a recoding's labels.
    parse_mapping(options.get("columns", ""))
    if isinstance(options.get("columns"), Mapping):
        options["columns"] = json.dumps(options["columns"], ensure_ascii=False, default=str)
    return {"source": source, "options": options}
