"""The sentences of ``find_problems``. They quote cells, so each function does nothing unless a vector has an origin."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.escaping import printable
from hansa.core.expressions.operations.vectors import Vector, both, spread
from hansa.core.table.column import Mask
from hansa.core.table.spelling import fold_category
from hansa.errors import join_names

_MAX_EXAMPLES: Final = 5
_MIN_SERIAL_DATE: Final = 10_000
"""Excel's serial number of a day in 1927. Few columns of days reach it."""


def report_rows(vector: Vector, rows: Mask, fault: str, remedy: str) -> None:
    """Report the rows among ``rows`` in which a vector has a value that gives NULL because of ``fault``."""
    if vector.origin is None:
        return

    affected = spread(both(both(rows, vector.valid), vector.origin.rows), len(vector.origin.rows))
    count = int(affected.sum())
    if count == 0:
        return

    if vector.is_constant:
        vector.origin.report(f"{fault}, which gives NULL; {remedy}")
        return

    vector.origin.record("unconverted", affected)

    examples = ""
    if vector.kind == "text":
        examples = f" ({_quote(_list_strings(vector, affected))})"
    vector.origin.report(
        f"{fault} in {count:,} {'row' if count == 1 else 'rows'}{examples}, which gives NULL; {remedy}"
    )


def report_absent_strings(subject: Vector, literals: Sequence[Vector]) -> None:
    """Report the text literals that a string column never equals, and those that equal several of its categories."""
    if subject.origin is None or subject.kind != "text" or subject.is_constant:
        return

    strings = _list_strings(subject, subject.valid)
    spellings: dict[str, list[str]] = {}
    for text in strings:
        spellings.setdefault(fold_category(text), []).append(text)

    wanted = [literal.categories[literal.values[0]] for literal in literals if is_constant_text(literal)]
    absent = [text for text in wanted if fold_category(text) not in spellings]
    if absent and strings:
        subject.origin.report(f"never equals {_quote(absent)}; its values are {_quote(strings)}")

    for text in wanted:
        matches = spellings.get(fold_category(text), [])
        if len(matches) > 1:
            subject.origin.report(f"holds {_quote(matches)}, which all equal {_quote([text])}, since case is ignored")


def report_never_equal(subject: Vector, literal: Vector) -> None:
    """Report that a number or date is tested against a string literal that is neither."""
    if subject.origin is not None:
        text = literal.categories[literal.values[0]]
        subject.origin.report(f"holds {subject.kind}s, so it never equals {_quote([text])}")
        subject.origin.record("never equal", subject.valid)


def report_ambiguity(vector: Vector, predicate: str) -> None:
    """Report that an operation on a labelled column gives another result than it would on the bare codes."""
    if vector.origin is not None:
        vector.origin.report(f"{predicate}; if the codes are meant, set value_labels=no")
        vector.origin.record("ambiguous", vector.valid)


def report_ignored_order(vector: Vector) -> None:
    """Report that a string with declared levels is compared alphabetically, if that differs from their order."""
    keys = [fold_category(level) for level in vector.order]
    if vector.origin is not None and keys != sorted(keys):
        vector.origin.report("has ordered levels, but text is compared alphabetically; list the levels with IN")


def report_serial_dates(days: Vector) -> None:
    """Report that the numbers which are subtracted from a date look like dates themselves, so a difference was meant."""
    if days.origin is None or days.kind != "number" or days.unit or days.is_constant:
        return

    if both(both(days.values >= _MIN_SERIAL_DATE, days.valid), days.origin.rows).any():
        days.origin.report(
            "looks like Excel's serial numbers of dates, but is subtracted as a number of days, which gives a date;"
            " convert it with DATE '1899-12-30' + COLUMN, or write INTERVAL (COLUMN) DAY if days are meant"
        )


def is_constant_text(vector: Vector) -> bool:
    """Return whether a vector is the same text in every row, whatever the table holds."""
    return vector.kind == "text" and vector.is_constant and bool(vector.valid[0])


def _list_strings(vector: Vector, rows: Mask) -> list[str]:
    codes, selected = np.broadcast_arrays(vector.values, rows)
    return sorted({vector.categories[code] for code in np.unique(codes[selected]).tolist()})


def _quote(strings: Sequence[str]) -> str:
    return join_names((f"'{printable(text, 40)}'" for text in strings), _MAX_EXAMPLES)
