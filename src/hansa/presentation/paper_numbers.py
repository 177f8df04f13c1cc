"""Rounded numbers as a figure or a paper's main table prints them.

In small print, the mark ``~`` looks like a minus sign. So the number loses it, and a dagger refers to a footnote.
"""

from __future__ import annotations

import re
from typing import Final

from hansa.presentation.effects import Effect
from hansa.presentation.number_formats import format_interval, format_p_value
from hansa.presentation.rounded_numbers import MARK

DAGGER: Final = "†"
ROUNDING_NOTE: Final = f"{DAGGER} Rounded to protect individuals."
_NUMBER: Final = r"-?\d+(?:\.\d+)?(?:e[+-]\d+)?"
_INTERVAL: Final = re.compile(rf"({_NUMBER}) \(({_NUMBER}) to ({_NUMBER})\)")


def replace_marks(text: str) -> str:
    """Return a text with a dagger after each rounded number, in place of the mark before it.

    >>> replace_marks("Q = ~7.9, p = 0.047")
    'Q = 7.9†, p = 0.047'
    """
    return re.sub(rf"{MARK}({_NUMBER})", rf"\1{DAGGER}", text)


def unmark_effect(effect: Effect, *, is_ratio: bool) -> Effect:
    """Return a line whose rounded estimate has no more decimals than an exact one, and whose label has the dagger.

    >>> line = unmark_effect(Effect.of_text("west", "~0.767 (~0.504 to ~1.2)"), is_ratio=True)
    >>> line.label, line.text
    ('west †', '0.77 (0.50 to 1.2)')
    """
    if MARK not in effect.text:
        return effect._replace(p_text=replace_marks(effect.p_text))

    text = effect.text.replace(MARK, "")
    interval = _INTERVAL.fullmatch(text)
    if interval:
        estimate, low, high = map(float, interval.groups())
        usual = re.findall(_NUMBER, format_interval(estimate, low, high, null=1.0 if is_ratio else 0.0))

        # Further zeros would claim digits that the rounding has removed.
        shortest = [min(own, other, key=len) for own, other in zip(interval.groups(), usual, strict=True)]
        text = "{} ({} to {})".format(*shortest)

    p_text = effect.p_text.replace(MARK, "")
    if re.fullmatch(r"0\.\d{4,}", p_text):
        p_text = format_p_value(float(p_text))
    return effect._replace(label=f"{effect.label} {DAGGER}", text=text, p_text=p_text)
