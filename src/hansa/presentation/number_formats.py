"""The formats of an answer's numbers in HTML and in figures."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from hansa.presentation.rounded_numbers import Rounded

DASH: Final = "–"
"""The text of a cell that has no value."""
_MAX_DECIMALS: Final = 15


def explain_mark(mark: str) -> str:
    """Return the footnote of a table in which ``mark`` stands for NaN."""
    return (
        f"{mark} marks a value that is suppressed or undefined."
        " A large value is suppressed if it would reveal a small cell."
    )


def format_cell(cell: float | str, digits: int = 6) -> str:
    """Format a number with significant digits, or a large one in full, and a missing one as a dash. Text is unchanged.

    >>> format_cell(2 / 3), format_cell(1234567.0), format_cell(12345.6, 4), format_cell(math.nan)
    ('0.666667', '1,234,567', '12,346', '–')
    """
    if isinstance(cell, str):
        return cell
    if isinstance(cell, Rounded):
        return cell.text
    if math.isnan(cell):
        return DASH

    is_large = 10 ** min(digits, 5) <= abs(cell) < 1e16
    return f"{cell:,.0f}" if is_large else f"{cell:.{digits}g}"


def format_decimals(value: float, decimals: int) -> str:
    """Format a number with a fixed number of decimals, unless it is rounded and so has its own."""
    return value.text if isinstance(value, Rounded) else f"{value:.{decimals}f}"


def format_estimate(value: float) -> str:
    """Format an estimate as papers do: with two decimals, unless that leaves too few or too many digits.

    >>> [format_estimate(value) for value in (3.4807, 0.0631, 141.84, 3e9, math.inf)]
    ['3.48', '0.063', '141.8', '3e+09', '∞']
    """
    if isinstance(value, Rounded):
        return value.text

    magnitude = abs(value)
    if math.isnan(value):
        return DASH
    if math.isinf(value):
        return "∞" if value > 0 else "-∞"
    if 0 < magnitude < 0.1 or magnitude >= 1e6:
        return f"{value:.2g}"
    return f"{value:.2f}" if magnitude < 100 else f"{value:.1f}"


def format_interval(
    estimate: float,
    low: float,
    high: float,
    *,
    null: float = 0.0,
    format_number: Callable[[float], str] = format_estimate,
) -> str:
    """Format an estimate with its confidence interval, if it has one.

    The three get further decimals until they differ, and until an interval that excludes ``null`` is seen to. Numbers that
    disclosure control has rounded keep their own digits.

    >>> format_interval(3.4807, 2.1052, 5.7549), format_interval(0.99841, 0.99716, 0.99967, null=1)
    ('3.48 (2.11 to 5.75)', '0.9984 (0.9972 to 0.9997)')
    """
    if math.isnan(estimate) or (math.isnan(low) and math.isnan(high)):
        return format_number(estimate)

    values = (estimate, low, high)
    texts = [format_number(value) for value in values]
    if -math.inf < low < estimate < high < math.inf and not any(isinstance(value, Rounded) for value in values):
        for decimals in range(2, _MAX_DECIMALS + 1):
            shown, shown_low, shown_high = (float(text.replace(",", "")) for text in texts)
            if shown_low < shown < shown_high and (shown_low <= null <= shown_high) == (low <= null <= high):
                break
            texts = [f"{value:.{decimals}f}" for value in values]

    return "{} ({} to {})".format(*texts)


def format_p_value(p_value: float) -> str:
    """Format a p-value with three decimals.

    >>> format_p_value(0.0312), format_p_value(1e-9)
    ('0.031', '<0.001')
    """
    if math.isnan(p_value):
        return DASH
    if isinstance(p_value, Rounded) and p_value >= 0.001:
        return p_value.text
    return "<0.001" if p_value < 0.001 else f"{p_value:.3f}"


def state_p_value(p_value: float) -> str:
    """Format a p-value for a sentence.

    >>> state_p_value(0.0312), state_p_value(1e-9)
    ('p = 0.031', 'p < 0.001')
    """
    return "p < 0.001" if p_value < 0.001 else f"p = {format_p_value(p_value)}"
