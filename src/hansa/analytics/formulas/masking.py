"""Prepares the text of a formula for the parser of its operators.

formulaic requires every call to be valid Python, which ``as.factor(x)`` and ``splines::ns(x, 3)`` are not. So each call, and
each random effect such as ``(1 | ward)``, is *masked*: it becomes a name that spells its text in hexadecimal digits.
"""

from __future__ import annotations

import re
from typing import Final

from hansa.analytics.formulas.arithmetic import QUOTED

MASKED: Final = r"__masked_(?:[0-9a-f]{2})+_"
"""The pattern of a masked call or random effect."""

_TOKEN: Final = re.compile(rf"{QUOTED}|\{{[^{{}}]*\}}|(?<![\w.])[\w.]+(?:::[\w.]+)?\s*\(|[()|]")
_QUOTED_OR_CHARACTER: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|.""")
_PLAIN_CHARACTERS: Final = {
    "\N{NO-BREAK SPACE}": " ",
    "\N{MINUS SIGN}": "-",
    "\N{EN DASH}": "-",
    "\N{LEFT SINGLE QUOTATION MARK}": "'",
    "\N{RIGHT SINGLE QUOTATION MARK}": "'",
    "\N{LEFT DOUBLE QUOTATION MARK}": '"',
    "\N{RIGHT DOUBLE QUOTATION MARK}": '"',
}


def mask_calls(formula: str) -> str:
    """Return a formula with its outermost calls and random effects masked.

    >>> mask_calls("y ~ (a + f(b))^2")
    'y ~ (a + __masked_66286229_)^2'
    """
    text = _undo_typography(formula)

    spans: list[tuple[int, int]] = []
    open_parentheses: list[tuple[int, bool]] = []  # where each starts, and whether it is to be masked
    for token in _TOKEN.finditer(text):
        if token[0].endswith("("):
            open_parentheses.append((token.start(), token[0] != "("))
        elif token[0] == "|" and open_parentheses:
            start, _ = open_parentheses.pop()
            open_parentheses.append((start, True))
        elif token[0] == ")" and open_parentheses:
            start, is_masked = open_parentheses.pop()
            if is_masked:
                earlier_spans = [span for span in spans if span[0] < start]
                spans = [*earlier_spans, (start, token.end())]

    for start, end in reversed(spans):
        digits = text[start:end].encode(errors="replace").hex()
        text = f"{text[:start]}__masked_{digits}_{text[end:]}"
    return text


def unmask(text: str) -> str:
    """Restore the calls and random effects in any text."""

    def decode(match: re.Match[str]) -> str:
        digits = match[0].removeprefix("__masked_").removesuffix("_")
        return bytes.fromhex(digits).decode(errors="replace")

    return re.sub(MASKED, decode, text)


def _undo_typography(text: str) -> str:
    """Restore the spaces, minus signs and quotation marks that a word processor replaces, except inside quotes."""
    return _QUOTED_OR_CHARACTER.sub(lambda match: _PLAIN_CHARACTERS.get(match[0], match[0]), text)
