"""A substitute for the footprints that a site of 0.4.0 does not send."""

from __future__ import annotations

import math

from hansa.analytics.answer import Answer
from hansa.analytics.disclosure.footprints import Footprint, FootprintLayout


def estimate_footprints(layout: FootprintLayout, answer: Answer) -> list[Footprint]:
    """Return footprints without checksums, from the numbers of rows that an answer states."""
    rows_used = answer.accounting.rows_used if answer.accounting else None
    rows = answer.notes.get("rows", math.nan) if rows_used is None else rows_used
    first_column = answer[answer.names[0]] if layout.query.reveals == "lines" else {}

    footprints = []
    for term in layout.sums:
        # Statistics gives each column's number of values, and a Table 1 that of its missing ones.
        with_values = first_column.get(term.column, rows - first_column.get(f"{term.column} missing", 0))
        if not term.other:
            footprints.append(layout.describe(term, with_values, [], is_derived=False))
    return footprints
