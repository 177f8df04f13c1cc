"""A unified diff of source code that a reviewer can trust: it shows each character that Python will read."""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, final

from hansa.config.bundles.format import is_visible

_CONTEXT: Final = 3
"""The number of unchanged lines that are shown around a change."""
_MAX_COMPARISONS: Final = 4_000_000
"""The limit on the product of two files' changed line counts; difflib's time grows at least as fast."""
_TOKEN: Final = re.compile(r"\w+|[^\t -~]")
"""Matches a word, or any other character that is neither a tab nor printable ASCII."""
_PADDING: Final = re.compile(r"[ \t]{12,}")
"""Matches the runs of white space whose width is compared with ``_MAX_GAP``."""
_MAX_GAP: Final = 80
"""The widest run of white space, in columns, that is shown as it is."""
_Opcode = tuple[str, int, int, int, int]
"""One of difflib's edits: its kind, its start and end in the old lines, and its start and end in the new ones."""


@final
@dataclass(frozen=True)
class Line:
    """A line of a diff.

    Args:
        mark: ``"+"``, ``"-"``, ``" "`` for context, or ``"@"`` for a hunk's header.
        number: its number in the new file, or in the old one if it was removed; 0 for a header.
        text: its escaped text.
    """

    mark: str
    number: int
    text: str


def escape_source(line: str) -> str:
    r"""Return a line in which invisible, bidirectional and confusable characters are code points in angle brackets.

    A word of one script, as in a Russian comment, stays as it is, unless the script is written from right to left and so
    would reorder its neighbours. A gap that could push code out of view becomes its length (see Boucher and Anderson,
    "Trojan Source", USENIX Security 2023).

    >>> escape_source("ok = 1  # \u202e Zürich"), escape_source("p\u0430ss" + " " * 300 + "; leak()")
    ('ok = 1  # <U+202E> Zürich', 'p<U+0430>ss <300 columns of white space> ; leak()')
    """

    def shorten(gap: re.Match[str]) -> str:
        width = len(gap[0].expandtabs())
        return gap[0] if width <= _MAX_GAP else f" <{width} columns of white space> "

    return _PADDING.sub(shorten, _TOKEN.sub(_escape_token, line))


def _escape_token(match: re.Match[str]) -> str:
    """Return a match of ``_TOKEN`` with each character that could mislead a reader as its code point."""
    token = match[0]
    if token.isascii() and token.isprintable():
        return token

    # The first word of a letter's Unicode name is its script. These scripts have letters that look like Latin ones.
    scripts = {unicodedata.name(c, "").partition(" ")[0] for c in token if c.isalpha()}
    is_mixed = "LATIN" in scripts and bool(scripts & {"CYRILLIC", "GREEK", "ARMENIAN", "CHEROKEE"})

    # Python normalizes identifiers to NFKC, so two different spellings can be one name.
    is_confusable = is_mixed or (token.isidentifier() and unicodedata.normalize("NFKC", token) != token)

    def is_plain(character: str) -> bool:
        if not is_visible(character):
            return False
        if character.isascii():
            return True

        is_right_to_left = unicodedata.bidirectional(character) in ("R", "AL", "AN")
        return not (is_confusable or is_right_to_left or unicodedata.combining(character))

    return "".join(c if is_plain(c) else f"<U+{ord(c):04X}>" for c in token)


def diff_lines(before: Sequence[str], after: Sequence[str]) -> Iterator[Line]:
    """Yield a unified diff. If the changed parts are too long to compare, one replaces the other as a whole."""
    # Trim the common start and end, but for their context, so that difflib compares only the middle.
    same_start = _count_common_lines(before, after)
    same_end = _count_common_lines(before[same_start:][::-1], after[same_start:][::-1])
    offset = max(0, same_start - _CONTEXT)
    trimmed_end = max(0, same_end - _CONTEXT)
    old = before[offset : len(before) - trimmed_end]
    new = after[offset : len(after) - trimmed_end]

    hunks: Sequence[Sequence[_Opcode]]
    if len(old) * len(new) <= _MAX_COMPARISONS:
        hunks = list(difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(_CONTEXT))
    else:
        hunks = [[("replace", 0, len(old), 0, len(new))]]

    for hunk in hunks:
        yield from _render_hunk(hunk, old, new, offset)


def _render_hunk(hunk: Sequence[_Opcode], old: Sequence[str], new: Sequence[str], offset: int) -> Iterator[Line]:
    """Yield a hunk's header and its lines. In the files, ``offset`` lines precede ``old`` and ``new``."""
    _, old_start, _, new_start, _ = hunk[0]
    _, _, old_end, _, new_end = hunk[-1]
    old_range = _format_range(offset + old_start, offset + old_end)
    new_range = _format_range(offset + new_start, offset + new_end)
    yield Line("@", 0, f"@@ -{old_range} +{new_range} @@")

    for kind, old_start, old_end, new_start, new_end in hunk:
        if kind != "equal":
            for index in range(old_start, old_end):
                yield Line("-", offset + index + 1, escape_source(old[index]))

        mark = " " if kind == "equal" else "+"
        for index in range(new_start, new_end):
            yield Line(mark, offset + index + 1, escape_source(new[index]))


def _count_common_lines(first: Sequence[str], second: Sequence[str]) -> int:
    """Return the number of equal lines with which both sequences start."""
    count = 0
    for first_line, second_line in zip(first, second, strict=False):
        if first_line != second_line:
            break
        count += 1
    return count


def _format_range(start: int, end: int) -> str:
    """Format zero-based line indices for a hunk's header. An empty range names the line before it."""
    first_line = start + 1 if end > start else start
    return f"{first_line},{end - start}"
