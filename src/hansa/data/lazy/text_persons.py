"""Whose records those of a ``text:`` source are, so that a split and DP-SGD treat a person's records as one unit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from hansa.data.key_names import PERSON_KEY, is_named
from hansa.data.lazy.text_files import Records
from hansa.data.readers.persons import normalize_identifier
from hansa.data.readers.value_format import MISSING

_SAMPLED_RECORDS: Final = 10_000
_MAX_IDENTIFIER_CHARS: Final = 100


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
    """Return the field whose name says that it identifies people; empty if there is none.

    Of several, the one with the fewest distinct values is chosen, since a customer's key covers those of their accounts.
    """
    records = [flatten(record) for site in sites for record in islice(site, _SAMPLED_RECORDS)]
    keys = dict.fromkeys(key for record in records for key in record)

    distinct_counts = {}
    for key in keys:
        if not is_named(PERSON_KEY, key.rpartition(".")[2]):
            continue

        # A field such as "user" may also hold the user's message.
        values = [record[key] for record in records if record.get(key) not in (None, "")]
        distinct_count = len(set(map(str, values)))
        numbers_records = key.lower() == "id" and distinct_count == len(values)
        if 2 * len(values) > len(records) and all(map(_is_identifier, values)) and not numbers_records:
            distinct_counts[key] = distinct_count

    return min(distinct_counts, key=distinct_counts.__getitem__, default="")


def _is_identifier(value: Any) -> bool:
    """Return whether a value can be a key or a name."""
    text = str(value)
    return isinstance(value, str | int | float) and len(text) <= _MAX_IDENTIFIER_CHARS and len(text.split()) <= 4
