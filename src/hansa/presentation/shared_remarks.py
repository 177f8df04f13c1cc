"""Numbers the remarks that several tables of an answer share, so that a page states each only once."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple, final

_CHANGES_SCOPE: Final = re.compile(r"(?<!matrix is )left out|leaves out|excluded|restricted to|not adjusted|omits")
"""A remark on whom or what an estimate lacks. A reference is easy to miss, so it is printed in full below every table."""


class Remark(NamedTuple):
    """A remark below one table.

    Args:
        text: the remark.
        number: its number if other tables have it too, and otherwise 0.
        stated_at: the title of the earlier table below which it stands; None if it stands here.
    """

    text: str
    number: int = 0
    stated_at: str | None = None


@final
class SharedRemarks:
    """The remarks of a page's tables. The first table that has one states it, and the later ones refer to that.

    >>> remarks = SharedRemarks([["Few sites."], ["Few sites.", "Rounded."]])
    >>> remarks.place("Few sites.", "crude").stated_at, remarks.place("Few sites.", "adjusted").stated_at
    (None, 'crude')
    """

    def __init__(self, remarks_by_table: Iterable[Iterable[str]]) -> None:
        self._counts = Counter(text for remarks in remarks_by_table for text in set(remarks))
        self._stated: dict[str, Remark] = {}

    def place(self, text: str, title: str) -> Remark:
        """Return how a remark appears below the table of this title. Call it in the order of the page."""
        if self._counts[text] < 2 or _CHANGES_SCOPE.search(text):
            return Remark(text)
        if text in self._stated:
            return self._stated[text]

        number = len(self._stated) + 1
        self._stated[text] = Remark(text, number, title)
        return Remark(text, number)


def merge_line_remarks(remarks: Iterable[str], lines: Collection[str]) -> list[str]:
    """Return a table's remarks, with each sentence about several of its lines given once.

    >>> merge_line_remarks(["a: Has ties. Off by 1.", "b: Has ties.", "Rounded."], ["a", "b"])
    ['a, b: Has ties.', 'a: Off by 1.', 'Rounded.']
    """
    lines_by_text: dict[tuple[str, bool], list[str]] = {}
    for remark in dict.fromkeys(remarks):
        line, _, text = remark.partition(": ")
        if text and line in lines:
            for sentence in re.split(r"(?<=\.) (?=[A-Z])", text):
                lines_by_text.setdefault((sentence, True), []).append(line)
        else:
            lines_by_text[remark, False] = []

    return [f"{', '.join(own)}: {text}" if own else text for (text, _), own in lines_by_text.items()]
