"""Which spellings of a text are the same category, which words are truth values, and which names mean an index."""

from __future__ import annotations

import re
from typing import Final
from unicodedata import normalize

INDEX_COLUMN = re.compile(r"|Unnamed: 0(\.\d+)*|__index_level_\d+__")
"""The column names under which pandas and R export a table's index."""
BOOLEAN_WORDS: Final = {
    True: ("true", "yes", "wahr", "vrai", "verdadero", "ja", "oui", "y", "t", "1"),
    False: ("false", "no", "falsch", "faux", "falso", "nein", "non", "n", "f", "0"),
}
"""The spellings of each truth value in ASCII, the preferred one first. Messages number them, so they cannot change."""
NON_LATIN_BOOLEAN_WORDS: Final = {True: ("да", "истина", "是", "真"), False: ("нет", "ложь", "否", "假")}
_BOOLEANS: Final = {
    word: truth for truth, words in (*BOOLEAN_WORDS.items(), *NON_LATIN_BOOLEAN_WORDS.items()) for word in words
}
_INVISIBLE: Final = dict.fromkeys(map(ord, "\u200b\u200e\u200f\u2060\ufeff\u00ad"))
"""A translation table that deletes zero-width characters, direction marks and soft hyphens."""


def fold_spaces(text: str) -> str:
    """Collapse whitespace, narrow full-width characters and remove invisible characters."""
    return " ".join(normalize("NFKC", text).translate(_INVISIBLE).split())


def fold(text: str) -> str:
    """Return the key under which names that differ only in case and whitespace are equal."""
    return fold_spaces(text).casefold()


def fold_category(text: str) -> str:
    """Return the key under which categories are equal if they differ only in case, whitespace and a final period."""
    return strip_period(fold(text))


def strip_period(text: str) -> str:
    """Remove a final period that follows a letter."""
    return text[:-1] if text.endswith(".") and text[-2:-1].isalpha() else text


def parse_boolean(text: str) -> bool | None:
    """Return the truth value of a cell such as TRUE, yes, N or 1.0, or None."""
    return _BOOLEANS.get(fold(text).removesuffix(".0"))


def parse_ascii_boolean(text: str) -> bool | None:
    """Like :func:`parse_boolean`, for digests and SQL, whose results must be the same at the nodes of every release."""
    return None if is_non_latin_boolean(text) else parse_boolean(text)


def is_non_latin_boolean(text: str) -> bool:
    """Return whether a cell is a Russian or Chinese truth word."""
    return not text.isascii() and not fold(text).isascii() and parse_boolean(text) is not None


def is_whole_word(text: str) -> bool:
    """Return whether a truth value is spelled out. A single letter, such as F, may mean something else, but 是 cannot."""
    return len(text) > 1 or is_non_latin_boolean(text)
