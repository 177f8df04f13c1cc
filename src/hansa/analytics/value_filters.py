"""Bloom filters, by whose sums the server tells whether the sites hold the same values of a column.

A filter has only the values that at least ``min_rows`` of a site's people share. The server can test a guess against it,
which tells no more than naming that guess as a label in the plan.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

import numpy as np

from hansa.analytics.factors.labels import factorize
from hansa.core.disclosure.tallies import tally_cells
from hansa.core.table import Column
from hansa.core.table.spelling import fold_category
from hansa.core.tensor import Array

FILTER_SIZE: Final = 64
_HASHES: Final = 2
_MAX_VALUES: Final = 4 * FILTER_SIZE
"""This many values set practically every bit."""


def make_filter(values: Iterable[str]) -> Array:
    """Return the filter of some values, as 0 and 1. Their case does not matter."""
    bits = np.zeros(FILTER_SIZE)
    for value in values:
        digest = sha256(fold_category(value).encode(errors="replace")).digest()
        bits[[byte % FILTER_SIZE for byte in digest[:_HASHES]]] = 1
    return bits


def list_frequent_values(column: Column, persons: Array | None, min_rows: int) -> list[str]:
    """Return the values that at least ``min_rows`` people have, as far as a filter has room for them."""
    texts, indices = factorize(column)
    people, _, _ = tally_cells(indices, len(texts), persons, None)

    frequent = np.flatnonzero(people >= min_rows)[:_MAX_VALUES]
    return [texts[index] for index in frequent.tolist()]
