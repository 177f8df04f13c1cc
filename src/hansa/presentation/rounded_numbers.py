"""How an answer marks a number that disclosure control has rounded.

The cell keeps a number, and its entry in ``texts`` has a mark and only the right digits, such as ``~80`` for 79.7. Output for
people shows that text. Output for programs keeps the number, and the answer's remark says which lines are rounded.
"""

from __future__ import annotations

import re
from typing import Final, final

MARK: Final = "~"
_MARKED_NUMBER: Final = re.compile(rf"{MARK}-?\d+(\.\d+)?(e[+-]\d+)?", re.ASCII)
_SIZES: Final = ("rows", "sites", "clusters", "parties", "rounds", "missing", "degrees_of_freedom")
_ORDER_STATISTICS: Final = ("median", "median_low", "median_high")


@final
class Rounded(float):
    """A rounded number, which every format for people prints as its ``text``."""

    text: str

    @staticmethod
    def of(value: float, text: str) -> Rounded:
        """Attach the text to a number."""
        number = Rounded(value)
        number.text = text
        return number


def read_cell(value: float, text: str) -> float | str:
    """Return a cell as its text if it has one, unless that only marks the number as rounded.

    >>> read_cell(80.0, "~80").text, read_cell(1.0, "1970-01-02"), read_cell(79.7, "")
    ('~80', '1970-01-02', 79.7)
    """
    if _MARKED_NUMBER.fullmatch(text):
        return Rounded.of(value, text)
    return text or value


def stays_exact(name: str, value: float) -> bool:
    """Return whether a column or note of this name is never rounded, because it is no sum of people's values."""
    is_size = name.endswith(_SIZES) and float(value).is_integer()
    return is_size or name.endswith(_ORDER_STATISTICS)
