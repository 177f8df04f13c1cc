"""Escaping of untrusted strings, such as other parties' names, reasons and notes, for display.

The threats are terminal control sequences, newlines that forge log lines, bidirectional overrides, and homoglyphs that
imitate a known name.
"""

from __future__ import annotations

import unicodedata
from typing import Final

LONGEST: Final = 400
"""The default maximum length of a displayed string, in characters."""
_DISTINCT_LETTERS: Final = frozenset("ßæøœłđðþÆØŒŁĐÐÞ")
"""Non-ASCII Latin letters that are not homoglyphs."""


def printable(text: str, longest: int = LONGEST) -> str:
    r"""Truncate ``text`` and escape its non-printable characters, so that it is one line and safe for a terminal.

    >>> printable("a\nb\x1b[2J")
    'a\\nb\\x1b[2J'
    >>> printable("x" * 500, longest=10)
    'xxxxxxxxxx...(+490)'
    """
    shown = text[:longest]
    if not shown.isprintable():
        shown = "".join(character if character.isprintable() else _escape(character) for character in shown)

    if len(text) > longest:
        shown += f"...(+{len(text) - longest})"
    return shown


def printable_lines(text: str) -> str:
    r"""Escape the non-printable characters of ``text``, except newlines and tabs.

    >>> printable_lines("a\n\tb\x1b[2J\r")
    'a\n\tb\\x1b[2J\\r'
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in "\n\t" else _escape(c) for c in text)


def unmistakable(text: str, longest: int = LONGEST) -> str:
    r"""Escape ``text`` as :func:`printable` does, and append its code points if it may contain homoglyphs.

    Accented letters and letters such as "ø" do not count, since they are visibly distinct.

    >>> unmistakable("hearts"), unmistakable("Zürich")
    ('hearts', 'Zürich')
    >>> unmistakable("he\u0430rts")
    'he\u0430rts [he\\u0430rts: CYRILLIC and LATIN letters]'
    """
    escaped = printable(text, longest)

    # Decomposition separates an accent from its letter, which is then ASCII.
    decomposed = unicodedata.normalize("NFD", text)
    letters = [c for c in decomposed if not unicodedata.combining(c) and c not in _DISTINCT_LETTERS]
    if all(c.isascii() or not c.isprintable() for c in letters):
        return escaped

    scripts = sorted({_get_script(c) for c in letters if c.isalpha()})
    spelled = escaped.encode("ascii", "backslashreplace").decode()
    script_note = f": {' and '.join(scripts)} letters" if scripts else ""
    return f"{escaped} [{spelled}{script_note}]"


def _get_script(letter: str) -> str:
    """Return the first word of a letter's Unicode name, such as "CYRILLIC"."""
    name = unicodedata.name(letter, "UNKNOWN")
    return name.replace("-", " ").partition(" ")[0]


def _escape(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")
