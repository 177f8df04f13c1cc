"""Detection under DP, where one row must not change how the others are read.

The format is the one that most rows have, and the other rows are invalid. Where some cells have two readings, the winner
must lead by :data:`MIN_LEAD` rows; a smaller lead is an error. Neighbouring tables thus never get different readings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, DateFields, split_date
from hansa.data.readers.detection.evidence import MIN_LEAD
from hansa.data.readers.detection.numbers import Quantity, is_known_unit, split_quantity
from hansa.errors import DataError


def read_by_majority(
    name: str,
    counts: Mapping[str, int],
    plain: Mapping[str, float],
    marks: Sequence[str],
    *,
    is_date: bool,
    units: bool,
) -> dict[str, float]:
    """Return the value of each cell that is a number or date in the majority's format.

    Args:
        name: the column's name.
        counts: the number of rows with each cell that is not missing.
        plain: the values of the cells that the options parse.
        marks: the decimal marks that the options leave possible.
        is_date: whether the options declare the column as dates.
        units: whether numbers may have a unit.

    Raises:
        DataError: too few rows decide between two readings.
    """
    kinds = defaultdict[str | None, dict[str, Quantity | DateFields | None]](dict)  # by unit; None for dates
    for text in counts:
        quantity = None if is_date else split_quantity(text)
        if quantity and any(quantity.parse(mark) is not None for mark in marks):
            if quantity.unit in ("", "%") or (units and is_known_unit(quantity.unit)):
                kinds[quantity.unit][text] = quantity
        elif text in plain:
            kinds[None if is_date else "%" * text.endswith("%")][text] = None
        elif date := split_date(text):
            kinds[None][text] = date

    if not kinds:
        return {}

    kind = max(sorted(kinds, key=str), key=lambda kind: _count(kinds[kind], counts))
    readings = [
        {
            text: value
            for text, part in kinds[kind].items()
            if (value := plain[text] if part is None else part.parse(convention)) is not None
        }
        for convention in ((DAY_FIRST, MONTH_FIRST) if kind is None else marks or ".")
    ]
    winner, *others = sorted(readings, key=lambda reading: -_count(reading, counts))
    loser = others[0] if others else winner
    ambiguous = {text for text, value in winner.items() if loser.get(text, value) != value}
    lead = _count(winner, counts) - _count(loser, counts)
    if not ambiguous or lead >= MIN_LEAD:
        return winner

    if kind is None:
        settled = {text: value for text, value in winner.items() if loser.get(text) == value}
    else:  # a period is a decimal point by default
        settled = {text: value for text, value in readings[0].items() if "," not in text}

    if lead <= 1 and _count(kinds[kind].keys() - settled.keys(), counts) <= 1:
        return settled

    option = f"parse_dates={name} and date_format=" if kind is None else "decimal= and thousands="
    raise DataError(
        f"column '{name}' holds '{min(ambiguous)[:60]}', which has two readings, and under DP too few rows decide "
        f"between them; set {option}"
    )


def _count(texts: Collection[str], counts: Mapping[str, int]) -> int:
    return sum(counts[text] for text in texts)
