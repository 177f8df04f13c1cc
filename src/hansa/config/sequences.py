"""Evenly spaced numbers as text, such as ``"0 to 730 by 1"`` for a daily grid of times.

The text is only another spelling of the list, so a plan has the same digest with either.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Annotated, Final

from hansa.config import schema
from hansa.errors import ConfigError

_NUMBER: Final = r"(-?\d{1,15}(?:\.\d{1,15})?)"
_SEQUENCE: Final = re.compile(rf"{_NUMBER} +to +{_NUMBER} +by +{_NUMBER}")
_MAX_LENGTH: Final = 100_000
_MIN_FORMATTED_LENGTH: Final = 10
"""A shorter list is easier to read as it is."""


def parse_sequence(text: str) -> tuple[float, ...]:
    """Return the numbers of ``"FIRST to LAST by STEP"``. As in R's ``seq``, they include LAST if a step reaches it.

    The arithmetic is decimal, so each number is the one that a user would have typed.

    >>> parse_sequence("0 to 0.3 by 0.1")
    (0.0, 0.1, 0.2, 0.3)

    Raises:
        ConfigError: the text has another form, or stands for no numbers or too many.
    """
    match = _SEQUENCE.fullmatch(text.strip())
    if match is None:
        raise ConfigError('expected a list of numbers, or a sequence such as "0 to 730 by 1"')

    first, last, step = map(Decimal, match.groups())
    if step <= 0 or last < first:
        raise ConfigError(f"the sequence {text!r} must increase; give it a positive step, and the smaller end first")

    length = int((last - first) / step) + 1
    if length > _MAX_LENGTH:
        raise ConfigError(f"the sequence {text!r} has more than {_MAX_LENGTH:,} numbers; use a larger step")
    return tuple(float(first + index * step) for index in range(length))


def format_sequence(values: Sequence[float]) -> str | None:
    """Return the text that stands for exactly these numbers; None if they are few, or not evenly spaced.

    >>> format_sequence(range(0, 731, 10)), format_sequence([*range(20), 21])
    ('0 to 730 by 10', None)
    """
    if len(values) < _MIN_FORMATTED_LENGTH:
        return None

    try:
        first, second, last = (Decimal(str(values[index])).normalize() for index in (0, 1, -1))
        step = (second - first).normalize()
        text = f"{first:f} to {last:f} by {step:f}"
        is_exact = parse_sequence(text) == tuple(values)
    except ArithmeticError, ConfigError:
        return None
    return text if is_exact else None


Times = Annotated[tuple[float, ...], schema.Text(parse_sequence)]
"""A list of times, which a plan file may write as a sequence."""
