"""Converts a query's stored answer.

Up to 0.8.0, the columns ``std``, ``ci_lower`` and ``ci_upper`` were stored as ``deviation``, ``low`` and ``high``. Releases
before 0.4.0 stored an answer only as JSON, in which null stands for NaN.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct, structs

_LIMITS: Final = {"low": "ci_lower", "high": "ci_upper"}
_RENAMED_COLUMNS: Final = (
    (("count", "mean"), {"deviation": "std"}),
    (("coefficient", "high"), _LIMITS),
    (("estimate", "standard_error"), _LIMITS),
    (("count", "standard_error"), _LIMITS),
    (("at_risk", "incidence"), _LIMITS),
    (("at_risk", "survival"), _LIMITS),
)
"""The columns by which a kind of answer is recognized, each with today's names of its renamed columns.

A column is not renamed by its name alone, because the categories of a contingency table may be called "low" and "high" too.
"""


def read_json_answer(text: str) -> dict[str, Any]:
    """Return the fields of an answer that was stored only as JSON."""
    fields = json.loads(text)
    values = [[_null_to_nan(value) for value in column] for column in fields["values"]]
    notes = {name: _null_to_nan(value) for name, value in fields.get("notes", {}).items()}
    return {**fields, "values": values, "notes": notes}


def _null_to_nan(value: object) -> object:
    return math.nan if value is None else value


def upgrade_answer[Table: Struct](answer: Table) -> Table:
    """Return an answer, or the view of one, with today's column names in all its tables."""
    fields = structs.asdict(answer)
    new_names = _find_new_names(fields["names"])

    changes = {
        "names": [new_names.get(name, name) for name in fields["names"]],
        "tables": {name: upgrade_answer(table) for name, table in fields["tables"].items()},
    }
    if fields["texts"]:
        changes["texts"] = {new_names.get(name, name): texts for name, texts in fields["texts"].items()}

    return structs.replace(answer, **changes)


def _find_new_names(names: Sequence[str]) -> dict[str, str]:
    """Return today's name for each of an answer's columns that was renamed.

    >>> _find_new_names(["count", "mean", "deviation"]), _find_new_names(["low", "high"])
    ({'deviation': 'std'}, {})
    """
    present = set(names)
    new_names = {}
    for (first_marker, second_marker), renamed in _RENAMED_COLUMNS:
        # An answer with one survival curve per group prefixes each column with its group. Otherwise the prefix is empty.
        prefixes = [name.removesuffix(first_marker) for name in names if name.endswith(first_marker)]
        for prefix in prefixes:
            if prefix + second_marker not in present:
                continue
            for former, current in renamed.items():
                if prefix + current not in present:
                    new_names[prefix + former] = prefix + current

    return new_names
