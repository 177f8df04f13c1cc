"""Finds the values that a recoding does not list, and so turns into NULL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from hansa.core import expressions
from hansa.core.plurals import format_count
from hansa.core.study.definitions import Definition
from hansa.core.table import Column
from hansa.core.table.column import Mask

_MAX_SHOWN_VALUES: Final = 20
_MAX_VALUE_CHARS: Final = 60


def count_unlisted(definition: Definition, read_column: Callable[[str], Column]) -> Counter[str]:
    """Count the rows of each value that a recoding without a default does not list; empty for any other definition."""
    if not definition.recoded:
        return Counter()

    (name,) = definition.expression.columns
    column = read_column(name)
    unlisted = column.take(np.flatnonzero(find_unlisted(column, definition.recoded)))
    return Counter(map(str, unlisted.to_list()))


def find_unlisted(column: Column, listed: Sequence[str]) -> Mask:
    """Return the rows whose value is not among those that a recoding lists."""
    # The recoding itself also gives NULL for a listed value that means missing, so it cannot tell the two apart.
    recoding = expressions.recode("column", dict.fromkeys(listed, 1))
    return column.valid & ~expressions.evaluate(recoding, lambda _: column, len(column)).valid


def describe_counts(counts: Counter[str]) -> str:
    """List the most frequent values with their numbers of rows.

    >>> describe_counts(Counter({"x": 1, "div": 3}))
    "'div' (3 rows), 'x' (1 row)"
    """
    parts = []
    for value, rows in counts.most_common(_MAX_SHOWN_VALUES):
        parts.append(f"{value[:_MAX_VALUE_CHARS]!r} ({format_count(rows, 'row')})")

    text = ", ".join(parts)
    if len(counts) > _MAX_SHOWN_VALUES:
        text += f" and {len(counts) - _MAX_SHOWN_VALUES:,} more values"
    return text
