"""Detection of the text encoding of a file that has no byte-order mark and is not UTF-8."""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

_SAMPLE_BYTES: Final = 4096
_MAX_RUNS: Final = 10_000
_NON_ASCII_RUN: Final = re.compile(rb"[\x80-\xff]+")
_WESTERN_LETTERS: Final = frozenset("àáâãäåæçèéêëìíîïðñòóôõöøùúûüýþßœšž")
_WESTERN_SYMBOLS: Final = frozenset("€£¥¢§©®™°±²³µ·×÷¼½¾ªº«»¿¡´‘’“”„–—…•‰\xa0\xad")
_SYMBOLS_IN_WORDS: Final = frozenset("’´–—°²µ·\xa0\xad")


def detect_encoding(raw: bytes) -> str:
    """Return the only sensible encoding of bytes without a byte-order mark; empty if that is UTF-8, or there is none."""
    codec = _detect_utf16(raw)
    if codec:
        return codec
    return "cp1252" if not raw.isascii() and is_cp1252(raw) else ""


def _detect_utf16(raw: bytes) -> str:
    """Return ``utf-16-le`` or ``utf-16-be`` if NUL bytes alternate with ASCII ones; else an empty string."""
    even = raw[:_SAMPLE_BYTES:2]
    odd = raw[1:_SAMPLE_BYTES:2]
    for codec, low, high in (("utf-16-le", even, odd), ("utf-16-be", odd, even)):
        if high.count(0) > len(high) / 4 and low.count(0) < high.count(0) / 10:
            return codec

    return ""


def is_cp1252(raw: bytes) -> bool:
    """Return whether bytes are not UTF-8, and read as Western European text in Windows-1252.

    Cyrillic, Greek and East Asian encodings give long runs of non-ASCII bytes, and the DOS and Mac code pages give rare
    symbols or capitals inside words. A file that is partly UTF-8 is damaged and has no single encoding.

    >>> is_cp1252("Zürich, 5 €".encode("cp1252")), is_cp1252("Москва".encode("cp1251"))
    (True, False)
    """
    for match in islice(_NON_ASCII_RUN.finditer(raw), _MAX_RUNS):
        run = match[0]
        holds_utf8 = not run.decode("utf-8", "ignore").isascii()
        if len(run) > 3 or holds_utf8:
            return False

        before = raw[max(match.start() - 1, 0) : match.start()]
        after = raw[match.end() : match.end() + 1]
        if not all(_is_plausible(character, before, after) for character in run.decode("cp1252", "replace")):
            return False

    return True


def _is_plausible(character: str, before: bytes, after: bytes) -> bool:
    """Return whether Western text could hold a non-ASCII character between these two ASCII bytes."""
    if character.lower() in _WESTERN_LETTERS:
        return not (character.isupper() and before.islower())
    if before.isalpha() and after.isalpha():
        return character in _SYMBOLS_IN_WORDS
    return character in _WESTERN_SYMBOLS
