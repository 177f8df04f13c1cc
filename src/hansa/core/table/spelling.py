"""Which spellings of a text are the same category, and which words are truth values."""

from __future__ import annotations

from typing import Final
from unicodedata import normalize

TRUE_WORDS: Final = ("true", "yes", "wahr", "vrai", "verdadero", "ja", "oui", "y", "t", "1")
FALSE_WORDS: Final = ("false", "no", "falsch", "faux", "falso", "nein", "non", "n", "f", "0")
_BOOLEANS: Final = {**dict.fromkeys(TRUE_WORDS, True), **dict.fromkeys(FALSE_WORDS, False)}
_INVISIBLE: Final = dict.fromkeys(map(ord, "\u200b\u200e\u200f\u2060\ufeff\u00ad"))
"""A translation table that deletes zero-width characters, direction marks and soft hyphens."""


def fold_spaces(text: str) -> str:
    """Collapse whitespace, narrow full-width characters and remove invisible characters."""
    return " ".join(normalize("NFKC", text).translate(_INVISIBLE).split())


def fold(text: str) -> str:
    """Return the key under which names that differ only in case and whitespace are equal."""
    return fold_spaces(text).casefold()


def parse_boolean(text: str) -> bool | None:
    """Return the truth value of a cell such as TRUE, yes, N or 1.0, or None."""
    return _BOOLEANS.get(fold(text).removesuffix(".0"))
