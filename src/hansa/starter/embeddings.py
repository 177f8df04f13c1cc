"""Recognizes the columns of free text, and chooses a backbone for those and for images."""

from __future__ import annotations

import re
from typing import Final

from hansa._installation import join_command
from hansa.core.backbone import DEFAULT_IMAGE_BACKBONE, ENGLISH_BACKBONE, MULTILINGUAL_BACKBONE
from hansa.core.table.column import Column
from hansa.data.images.listing import IMAGE_SUFFIXES
from hansa.data.key_names import CONTACT, KEY, PERSON_KEY, is_named
from hansa.errors import DataError
from hansa.starter.choices import Choice
from hansa.starter.codes import has_too_many_levels
from hansa.starter.site_columns import SiteColumn

IMAGES: Final = Choice("embed", "images", backbone=DEFAULT_IMAGE_BACKBONE)

_SAMPLE_SIZE: Final = 200
_NAME: Final = re.compile(r"(.* )?names?")
_UNSPACED_WORD: Final = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]{2}|[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]{6}")
"""About one word of Chinese or Japanese, or of a South-East Asian script. These put no spaces between words."""
_ENGLISH_WORD: Final = re.compile(
    r"\b(the|and|with|without|this|that|these|it|not|but|from|were|been|you|they|she|his|very|when|which|would|after)\b",
    re.IGNORECASE,
)
"""Frequent words of English. Those that are as frequent in another language, such as "in" and "is", would prove nothing."""
_MIN_ENGLISH_SHARE: Final = 0.08
"""These words make up about a seventh of English prose, and almost nothing of another language."""
_MIN_PHRASE_WORDS: Final = 4
_MIN_SENTENCE_WORDS: Final = 8


def is_free_text(column: SiteColumn) -> bool:
    """Return whether a column holds prose, and not categories, names, addresses or keys."""
    if column.kinds != {"string"} or _names_people(column) or is_named(_NAME, column.name):
        return False

    cells = [cell for part in column.parts for cell in _sample(part)]
    return has_too_many_levels(column) and 2 * sum(map(_is_prose, cells)) > len(cells)


def leave_out_text(column: SiteColumn) -> Choice:
    """Return the choice for free text beside other features."""
    return Choice("drop", f"free text; to use it, add {join_command(['--text', column.name])}")


def choose_for_text(column: SiteColumn) -> Choice:
    """Choose the backbone of a column of texts. The multilingual one reads English too, so it gets the doubtful cases.

    Raises:
        DataError: the column holds no texts.
    """
    samples = [sample for sample in map(_sample, column.parts) if sample]
    cells = [cell for sample in samples for cell in sample]
    if "string" not in column.kinds:
        raise DataError(f"--text names '{column.name}', which holds no text; choose another column")

    # The subject of a letter is named like the subject of a study, so the cells have the last word.
    are_names = _names_people(column) and 2 * sum(map(_is_prose, cells)) <= len(cells)
    are_keys = 2 * sum(not _list_words(cell) for cell in cells) > len(cells)
    if are_names or are_keys:
        raise DataError(
            f"--text names '{column.name}', which holds names or identifiers that a model could only memorize;"
            " choose another column"
        )

    if samples and all(map(_is_english, samples)):
        return Choice("embed", "English text", backbone=ENGLISH_BACKBONE)
    return Choice("embed", "text that may not be English", backbone=MULTILINGUAL_BACKBONE)


def _sample(part: Column) -> list[str]:
    """Return distinct cells from all parts of a site's column."""
    cells = part.categories
    return list(cells[:: 1 + len(cells) // _SAMPLE_SIZE])


def _names_people(column: SiteColumn) -> bool:
    return any(is_named(pattern, column.name) for pattern in (CONTACT, KEY, PERSON_KEY))


def _list_words(cell: str) -> list[str]:
    """Return the words of a cell, without numbers, codes, email addresses and paths."""
    if cell.lower().endswith(IMAGE_SUFFIXES):
        return []

    tokens = _UNSPACED_WORD.sub(r" \g<0> ", cell).split()
    return [token for token in tokens if any(map(str.isalpha, token)) and not re.search(r"[\d@_/]", token)]


def _is_prose(cell: str) -> bool:
    """Return whether a cell is too long for a name or an address, or has too few capitals for one."""
    words = _list_words(cell)
    if len(words) >= _MIN_SENTENCE_WORDS:
        return True

    # A short name has particles such as "van der", and a script without capitals gives no evidence.
    lower_case = sum(word.islower() for word in words)
    return len(words) >= _MIN_PHRASE_WORDS and 2 * lower_case > len(words)


def _is_english(texts: list[str]) -> bool:
    """Return whether a site's texts are English. A single sentence says too little, so their words are pooled."""
    n_words = sum(len(_list_words(text)) for text in texts)
    n_english_words = sum(len(_ENGLISH_WORD.findall(text)) for text in texts)
    return n_english_words >= _MIN_ENGLISH_SHARE * max(n_words, 1)
