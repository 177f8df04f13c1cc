"""The words that a file is expected to hold, which tell its code page when the bytes alone cannot."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import DateCells, DurationCells, NumberCells
from hansa.data.readers.detection.encoding import split_words
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions

_SAMPLE_ROWS: Final = 2000
_MIN_PLAN_OCCURRENCES: Final = 10


def list_known_words(
    options: TableOptions, context: ReadContext, other_tables: Iterable[RawTable] = ()
) -> dict[str, int]:
    """Return the case-folded words of the named columns, the codebook and other files that are not ASCII.

    Each has the number of times that it must occur in order to count. A plan's author need not own the rows, and could
    list a misreading of one person's name, to learn from the code page whether that person is there. The words of a plan's
    codebook therefore only count if they are frequent, and not at all under DP.
    """
    texts = [column for option, column in options.named_columns if option != "codebook"]
    for table in other_tables:
        for name, cells in table.columns.items():
            texts.append(name)
            if not isinstance(cells, NumberCells | DateCells | DurationCells):
                texts += set(islice(cells, _SAMPLE_ROWS))

    codebook_texts = [text for name, entry in options.codebook.items() for text in (name, *entry.categories)]
    is_from_plan = options.codebook_mismatch == "adjust"
    if not is_from_plan:
        return _index_words([*texts, *codebook_texts], 1)
    if context.is_private:
        return _index_words(texts, 1)
    return _index_words(codebook_texts, _MIN_PLAN_OCCURRENCES) | _index_words(texts, 1)


def _index_words(texts: Iterable[str], min_occurrences: int) -> dict[str, int]:
    return {word.casefold(): min_occurrences for text in texts if not text.isascii() for word in split_words(text)}
