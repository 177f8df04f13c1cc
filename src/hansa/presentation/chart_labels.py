"""Fits names into the small SVG charts. Paper has no tooltips, so a long name is wrapped or listed in a key, and not cut.

Widths are in the drawing's units, for text of 11 px in a wide font.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final
from unicodedata import east_asian_width

LINE_HEIGHT: Final = 13

_WORD: Final = re.compile(r"[^ _./-]*[ _./-]|.+", re.DOTALL)
"""A part of a name after which a line may break."""


def measure_label(label: str) -> float:
    """Return the approximate width of a label."""
    return sum(map(_measure_character, label))


def _measure_character(character: str) -> float:
    is_full_width = east_asian_width(character) in ("W", "F")
    if is_full_width:
        return 11.0

    # Column names are often in capitals, which are wider than other letters.
    return 7.9 if character.isupper() else 6.3


def wrap_label(label: str, width: float) -> list[str]:
    """Break a label into lines, between words where that is possible.

    >>> wrap_label("serum_sodium_at_admission", 100)
    ['serum_sodium_', 'at_admission']
    """
    if measure_label(label) <= width:
        return [label]

    lines = [""]
    for word in _WORD.findall(label):
        pieces = [word] if measure_label(word) <= width else list(word)
        for piece in pieces:
            if measure_label(lines[-1] + piece) > width:
                lines.append("")
            lines[-1] += piece
    return lines


def abbreviate_labels(labels: Sequence[str], width: float) -> tuple[list[str], list[str]]:
    """Return the labels with a number in place of each that is too wide, and the key to those numbers.

    >>> abbreviate_labels(["home", "readmitted within 30 days"], 60)
    (['home', '[1]'], ['[1] readmitted within 30 days'])
    """
    too_wide = dict.fromkeys(label for label in labels if measure_label(label) > width)
    marks = {label: f"[{position}]" for position, label in enumerate(too_wide, 1)}
    return [marks.get(label, label) for label in labels], [f"{mark} {label}" for label, mark in marks.items()]
