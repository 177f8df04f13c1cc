"""A shortcut in the discovery of levels, for those that the server can guess from what is already public.

The search through the prefixes of the values' hashes takes one round per byte. After the first, the server compares the
bytes that remain with the hashes of the labels that it knows: the sites' names, the codebook's categories, the strings in the
plan's expressions, and a few common codes. If each byte has such a label, the levels are spelled at once. The parties then
also say whether they have another value under one of those bytes, in which case the search goes on. So the guess changes the
number of rounds, and not the levels.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
import numpy as np

from hansa.analytics.query import PUBLIC_LABELS, Sums
from hansa.analytics.spelling_rules import SpellingRule, make_key
from hansa.core.tensor import Array

_COMMON_LABELS: Final = (*"0123456789", "false", "true", "no", "yes", "female", "male")
_RULES: Final = (SpellingRule.EXACT, SpellingRule.FOLDED, SpellingRule.BOOLEAN)


def encode_labels(labels: Sequence[str]) -> Array:
    """Return the entry :data:`~hansa.analytics.query.PUBLIC_LABELS` of a round's totals."""
    return np.frombuffer(msgspec.json.encode(labels), np.uint8)


def list_known_keys(total: Sums, query_labels: Iterable[str]) -> set[str]:
    """Return the keys that a known label has under any spelling rule; none if some party could not check a guess."""
    if PUBLIC_LABELS not in total:
        return set()

    public_labels = msgspec.json.decode(total[PUBLIC_LABELS].tobytes(), type=list[str])
    return {make_key(label, rule) for label in (*_COMMON_LABELS, *public_labels, *query_labels) for rule in _RULES}
