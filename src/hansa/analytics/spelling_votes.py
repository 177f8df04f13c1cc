"""The spelling under which an answer shows a category that the sites write differently.

The sites compare keys (:mod:`hansa.analytics.spelling_rules`), and the server reads a key from the mean of its rows' bytes. The
mean of different spellings would be garbage. So each site votes for its spelling among those that follow from the key, such
as "male", "Male" and "MALE", and sends the bytes only of an irregular one, such as "HbA1c".

As when files are read together, a spelling that is not in capitals wins, and then that of the first site. For this each site
adds 2^-position to the styles that it uses in the column, so that the first site outweighs all later ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa.analytics.query import Sums
from hansa.analytics.spelling_rules import SpellingRule, make_key
from hansa.analytics.table import Table
from hansa.analytics.vectors import Shapes
from hansa.core.table.spelling import BOOLEAN_WORDS, fold_category
from hansa.core.tensor import Array

VOTES: Final = "spelling votes"
IRREGULAR_BYTES: Final = "spelling bytes"
PRECEDENCE: Final = "spelling precedence"
BY_KEY: Final = (VOTES, IRREGULAR_BYTES)
"""The sums whose first axis is that of the keys."""

MAX_BYTES: Final = 256
"""The number of a category's bytes that are sent."""
_CASES: Final = 4
_REGULAR_STYLES: Final = _CASES * max(map(len, BOOLEAN_WORDS.values()))
_IRREGULAR_STYLES: Final = 2
"""One for a spelling that differs from its key only in case, and one for any other."""
_STYLES: Final = _REGULAR_STYLES + _IRREGULAR_STYLES
_MAX_POSITION: Final = 40
"""Later sites have the same precedence, since a secure sum could not resolve theirs."""


def list_shapes(keys: int, columns: int = 1) -> Shapes:
    """Return the shapes of the votes on this many keys, which belong to this many columns."""
    return {
        VOTES: (keys, _STYLES),
        IRREGULAR_BYTES: (keys, _IRREGULAR_STYLES, MAX_BYTES),
        PRECEDENCE: (columns, _STYLES),
    }


def cast_votes(table: Table, name: str, indices: Mapping[str, int], size: int) -> dict[str, Array]:
    """Return a site's votes on a column's keys.

    Args:
        table, name: the site's column.
        indices: the index of each key that is being spelled, if the site has rows with it.
        size: the number of keys that are being spelled.
    """
    sums = {sum_name: np.zeros(shape) for sum_name, shape in list_shapes(size).items()}
    spellings = table.read_column(name).categories
    keys = table.read_keys(name).categories

    # A numeric column has keys but no spellings if it holds the flags 0 and 1. It leaves the choice to the other sites.
    for text, key in zip(spellings, keys, strict=False):
        index = indices.get(key)
        if index is None:
            continue

        regular_spellings = _list_regular_spellings(key)
        if text in regular_spellings:
            style = regular_spellings.index(text)
        else:
            irregular_style = 0 if text.casefold() == key else 1
            style = _REGULAR_STYLES + irregular_style
            encoded = np.frombuffer(text.encode(errors="replace")[:MAX_BYTES], np.uint8)
            sums[IRREGULAR_BYTES][index, irregular_style, : len(encoded)] += encoded

        sums[VOTES][index, style] += 1
        sums[PRECEDENCE][0, style] = 2.0 ** -min(table.position, _MAX_POSITION)

    return sums


def choose_spelling(key: str, total: Sums, index: int, column: int = 0) -> str:
    """Return the spelling of a key from the summed votes; the key itself if there are none that can be read.

    Args:
        key: the key, or its beginning if it is longer than ``MAX_BYTES``.
        total: the sums, which have no votes if the sites compared exact spellings.
        index, column: the key's position, and its column's.
    """
    if VOTES not in total:
        return key

    votes = np.rint(total[VOTES][index])
    spellings = dict(enumerate(_list_regular_spellings(key)))
    for style, byte_sums in enumerate(total[IRREGULAR_BYTES][index], start=_REGULAR_STYLES):
        mean_bytes = byte_sums / max(votes[style], 1)
        text = np.rint(mean_bytes).astype(np.uint8).tobytes().rstrip(b"\0").decode(errors="ignore")

        # If sites have different spellings of one style, their mean is no spelling, and the key stands in for it.
        fits_key = fold_category(key) in (fold_category(text), make_key(text, SpellingRule.BOOLEAN))
        is_one_spelling = np.allclose(mean_bytes, np.rint(mean_bytes)) and fits_key
        spellings[style] = text if is_one_spelling else key

    precedence = total[PRECEDENCE][column]
    styles = [style for style in spellings if votes[style]]
    styles.sort(key=lambda style: (spellings[style].isupper() or spellings[style].isdigit(), -precedence[style]))
    return spellings[styles[0]] if styles else key


def _list_regular_spellings(key: str) -> list[str]:
    """Return the spellings that follow from a key, by style."""
    words = BOOLEAN_WORDS[key == "true"] if key in ("true", "false") else (key,)
    return [spelling for word in words for spelling in (word, word.capitalize(), word.title(), word.upper())]
