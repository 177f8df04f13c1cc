"""Whose records those of a ``text:`` source are, so that a split and DP-SGD treat a person's records as one unit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from hansa.data.key_names import KEY, is_named, is_person_name
from hansa.data.lazy.text_files import Records
from hansa.data.readers.persons import normalize_identifier
from hansa.data.readers.value_format import MISSING

_SAMPLED_RECORDS: Final = 10_000
_MAX_IDENTIFIER_CHARS: Final = 100
_MAX_KEYS_PER_PERSON: Final = 5
_MIN_UNKEYED_PERSONS: Final = 30


def read_person(record: Mapping[str, Any], field: str) -> str:
    """Return one spelling of a record's person. As in a table, all records without an identifier are one person.

    A field may lie within an object, as ``metadata.user_id`` does.
    """
    value = flatten(record).get(field)
    text = "" if value is None else str(value).strip()
    return "" if text in MISSING else normalize_identifier(text)


def flatten(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record with the entries of its objects as further fields.

    >>> flatten({"meta": {"user": 7}})
    {'meta': {'user': 7}, 'meta.user': 7}
    """
    fields = dict(record)
    for key, value in record.items():
        if isinstance(value, dict):
            fields |= {f"{key}.{name}": entry for name, entry in value.items()}
    return fields


def guess_person_field(sites: Sequence[Records]) -> str:
    """Return the field whose name says that it identifies people; empty if there is none."""
    records = [flatten(record) for site in sites for record in islice(site, _SAMPLED_RECORDS)]
    keys = dict.fromkeys(key for record in records for key in record)
    columns = {key: [record.get(key) for record in records] for key in keys if is_person_name(key)}
    candidates = {key: list(map(str, values)) for key, values in columns.items() if _may_hold_persons(key, values)}
    if not candidates:
        return ""

    # A customer's key keeps the records of each of their accounts together, whereas a clerk's would part them.
    by_size = sorted(candidates, key=lambda key: len(set(candidates[key])))
    finest = candidates[by_size[-1]]
    for key in by_size[:-1]:
        values = candidates[key]
        keeps_together = len(set(zip(finest, values, strict=True))) == len(set(finest))
        if keeps_together and len(set(finest)) <= _MAX_KEYS_PER_PERSON * len(set(values)):
            return key
    return by_size[-1]


def _may_hold_persons(key: str, column: Sequence[Any]) -> bool:
    """Return whether the values of a field with a fitting name can be those of people."""
    values = [value for value in column if value not in (None, "")]
    if 2 * len(values) <= len(column) or not all(map(_is_identifier, values)):  # "user" may hold the user's message
        return False

    distinct_count = len(set(map(str, values)))
    if key.lower() == "id":  # unless it repeats, it numbers the records
        return distinct_count < len(values)

    # A bare word, such as "subject" or "client", may also name a category.
    return is_named(KEY, key) or distinct_count >= _MIN_UNKEYED_PERSONS


def _is_identifier(value: Any) -> bool:
    """Return whether a value can be a key or a name."""
    text = str(value)
    return isinstance(value, str | int | float) and len(text) <= _MAX_IDENTIFIER_CHARS and len(text.split()) <= 4
