"""Which of a table's column names its owner has confirmed for the data catalogue.

The names come from the file. If it lacks a header, or was converted from a file that did, they are a patient's row, and
no heuristic can rule that out. So a name is published only on the strength of something that the owner wrote:

- ``publish = ["age", "sex"]`` confirms these names, besides the target and the IDs that the binding names.
- ``publish = "sha256:..."`` confirms exactly one header, whose digest ``hansa doctor`` prints beside its names.
- ``publish = true`` confirms the line in which the binding's options name a column, since that line is then the header.
  Linked tables confirm each other's headers, because the columns that the binding names as their keys must match.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final

from hansa.core.table import Table
from hansa.core.table.table import LINKED_ROWS
from hansa.data.readers.detection.categories import fold
from hansa.errors import DataError

_DIGEST_DIGITS: Final = 16
_COLUMN_OPTIONS: Final = ("target", "ids", "party", "weight", "event", "exposure", "encode", "parse_dates", "codebook")
"""The options of a source whose values, or for a codebook whose keys, are column names."""


def digest_names(names: Sequence[str]) -> str:
    """Return the value of ``publish`` that confirms these names in this order.

    >>> digest_names(["age", "sex"]) == digest_names(["age,sex"])
    False
    """
    return f"sha256:{sha256(json.dumps(list(names)).encode()).hexdigest()[:_DIGEST_DIGITS]}"


def select_confirmed(
    names: Sequence[str], table: Table, publish: bool | str | Sequence[str], options: Mapping[str, Any]
) -> list[str]:
    """Return those of a table's ``names`` that a binding with this ``publish`` and these source ``options`` confirms."""
    if isinstance(publish, str):
        return list(names) if publish == digest_names(names) else []

    if isinstance(publish, bool):
        is_header_known = bool(options.get("header") or table.linked) or _names_header(table, options)
        return list(names) if is_header_known else []

    listed = {*map(fold, publish), *_list_named(options, ("target", "ids"))}
    listed |= {f"{name.partition('.')[0]}.{LINKED_ROWS}" for name in listed if "." in name}
    return [name for name in names if fold(name) in listed]


def _names_header(table: Table, options: Mapping[str, Any]) -> bool:
    """Return whether the options name a column of the table, and none of them has matched a cell by accident."""
    written = _list_named(options, _COLUMN_OPTIONS)
    matched = [name for name in (*table.names, *table.ids) if fold(name) in written]
    return bool(matched) and not any(_may_be_cell(table, name) for name in matched)


def _list_named(options: Mapping[str, Any], keys: Sequence[str]) -> set[str]:
    """Return the folded column names in the values of some options."""
    names: list[Any] = []
    for key in keys:
        value = options.get(key, ())
        if isinstance(value, str):
            names += value.split(",")
        elif isinstance(value, Mapping | Sequence):
            names += value
    return {fold(str(name)) for name in names}


def _may_be_cell(table: Table, name: str) -> bool:
    """Return whether a column's name could be one of its values, as "sick" in a column of "sick" and "well"."""
    if not any(map(str.isalpha, name)):
        return True
    if name not in table.names:  # an ID column, whose values are not kept here
        return False

    try:
        return fold(name) in map(fold, table[name].categories)
    except DataError:
        return False
