"""Ids that a program has saved as numbers: those that can be restored are, and the others are reported.

=====================================  ==================================  ==========================
saved as                               by                                  outcome
=====================================  ==================================  ==========================
``17.0``, ``17,00``                    pandas, for a column with a gap     restored
``1e+05``, ``1.700000000000000e+01``   R, NumPy                            restored
``4.00123E+11``, or beyond 2^53        Excel, or any conversion to float   an error: digits are lost
only zeros after the 15th digit        Excel                               an error before the run
=====================================  ==================================  ==========================
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

from hansa.core.tensor import Array
from hansa.errors import DataError

_WHOLE_FLOAT: Final = re.compile(r"(-?\d+)[.,](?:00?|0{4,})", re.ASCII)
"""An integer with zeros after a decimal mark. Exactly three zeros do not match, since they may be a group of thousands."""
_SCIENTIFIC: Final = re.compile(r"-?\d(?:[.,](?P<fraction>\d+))?(?P<letter>[eE])\+(?P<exponent>\d{1,3})", re.ASCII)
_EXCEL_DIGITS: Final = 15
"""The significant digits that Excel keeps of a number."""
_PRINTF_DIGITS: Final = 6
_SAMPLE: Final = 10_000
"""About how many ids of a column are examined for truncation."""
_FALSE_ALARM: Final = 1e-6
"""Ids count as truncated only if undamaged ones would show that symptom with a lower probability than this."""


def restore_id(text: str, row: int) -> str:
    """Return an id as it was before a program saved it as a floating-point number; any other id is unchanged.

    >>> [restore_id(text, 0) for text in ("17.0", "1e+05", "17.1", "1E5")]
    ['17', '100000', '17.1', '1E5']

    Raises:
        DataError: the id has lost digits.
    """
    plain = text.strip()
    if match := _WHOLE_FLOAT.fullmatch(plain):
        restored = _restore_whole_float(match[1])
    elif match := _SCIENTIFIC.fullmatch(plain):
        restored = _restore_scientific(match)
    else:
        return text

    if restored is None:
        raise DataError(
            f"the id '{plain[:40]}' in row {row} was rounded to a floating-point number, as a spreadsheet does in scientific"
            " notation, and has lost digits; export the id column again as text"
        )
    return restored


def _restore_whole_float(integer: str) -> str | None:
    """Return the integer part of an id such as ``17.0``; None if a float may have rounded it."""
    # A float holds every integer below 2^53 exactly. The test of the length spares parsing a huge number.
    is_exact = len(integer) < 20 and abs(int(integer)) < 2**53
    return integer if is_exact else None


def _restore_scientific(match: re.Match[str]) -> str | None:
    """Return the integer that an id in scientific notation stands for; None if it may have lost digits."""
    text = match[0]
    number = Decimal(text.replace(",", "."))
    is_small_integer = number == number.to_integral() and abs(number) < 10**_EXCEL_DIGITS

    digits = 1 + len(match["fraction"] or "")
    exponent = int(match["exponent"])
    has_all_digits = digits > exponent

    # R prints 15 digits, and uses an exponent only where that is shorter; printf and Excel round to 6.
    is_from_r = match["letter"] == "e" and digits < _PRINTF_DIGITS and len(text) <= exponent

    if is_small_integer and (has_all_digits or is_from_r):
        return str(int(number))
    return None


def are_truncated(column: Array) -> bool:
    """Return whether all long ids have only zeros after their 15th digit, and are too many for chance."""
    stride = max(1, len(column) // _SAMPLE)
    texts = set(map(str, column[::stride].tolist()))  # a repeated id is no further evidence

    # An id of nothing but zeros is a placeholder.
    long_ids = [text for text in texts if len(text) > _EXCEL_DIGITS and text.isdecimal() and text.strip("0")]
    late_digits = "".join(text[_EXCEL_DIGITS:] for text in long_ids)

    are_all_zero = not late_digits.strip("0")
    probability_by_chance = 0.1 ** len(late_digits)
    return are_all_zero and probability_by_chance < _FALSE_ALARM
