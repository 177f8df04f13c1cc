"""Contribution bounding, with which the noise that hides one row hides all rows of one person.

DP-SGD samples people in place of rows, and takes one random row of each. A mechanism that releases sums lets the k rows of
a person count 1/k each. Either way the sensitivity to a person is that to a row, so the noise and its accounting stay the same.
"""

from __future__ import annotations

from typing import final

import numpy as np

from hansa.core.tensor import Array


def count_own_rows(persons: Array) -> Array:
    """Return for each row how many rows its person has.

    >>> count_own_rows(np.array([7, 3, 7])).tolist()
    [2, 1, 2]
    """
    _, inverse, sizes = np.unique(persons, return_inverse=True, return_counts=True)
    return sizes[inverse]


@final
class PersonRows:
    """The rows of each person, given the person of each row. Its length is the number of people."""

    def __init__(self, persons: Array) -> None:
        self._order = np.argsort(persons, kind="stable")
        _, self._starts, self._sizes = np.unique(persons[self._order], return_index=True, return_counts=True)

    def __len__(self) -> int:
        return len(self._sizes)

    def draw(self, people: Array, key: bytes) -> Array:
        """Return one row of each of these people, chosen uniformly and independently with a secret key."""
        from hansa.crypto.primitives.prg import keystream, subkey

        draws = np.frombuffer(keystream(subkey(key, "row of person"), 8 * len(people)), "<u8")
        offsets = draws % self._sizes[people].astype(np.uint64)
        rows: Array = self._order[self._starts[people] + offsets.astype(np.int64)]
        return rows
