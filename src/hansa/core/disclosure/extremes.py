"""The dominance rule for a variable that a plan derives: a few people must not hold nearly all of its spread.

In ``x + 1e6 * x * (age = 97)`` all rows differ, so no count is small, but the mean is one patient's value to four digits.

The (n, k) rule of official statistics compares the largest contributions with their total (Hundepool et al., "Statistical
Disclosure Control", Wiley 2012, section 4.2). This rule departs from it in two ways. It measures distances from the site's
median, so that adding a constant changes nothing. And because no site may send a value, each only counts its people by the
power of two of their distance, so the rule holds up to a factor of two.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

MAGNITUDES: Final = 96
"""The numbers that :func:`tally_magnitudes` gives, for distances from 2^-48 to 2^48."""
_DOMINANCE_RATIO: Final = 10.0
"""People dominate if the squared distance of each exceeds this multiple of the sum of all smaller squares."""


def tally_magnitudes(values: Array, persons: Array | None) -> Array:
    """Count the people by the power of two of their largest distance from the median; NaN marks a row that is left out."""
    is_present = ~np.isnan(values)
    if not is_present.any():
        return np.zeros(MAGNITUDES)

    limit = 2.0**MAGNITUDES  # beyond the last magnitude, and small enough that no difference overflows
    present = values[is_present].clip(-limit, limit)
    distances = np.abs(present - np.quantile(present, 0.5, method="lower"))

    if persons is not None:
        largest = np.zeros(persons.max() + 1)
        np.maximum.at(largest, persons[is_present], distances)
        distances = largest

    _, exponents = np.frexp(distances[distances > 0])
    magnitudes = (exponents + MAGNITUDES // 2).clip(0, MAGNITUDES - 1)
    return np.bincount(magnitudes, minlength=MAGNITUDES).astype(np.float64)


def is_dominated(magnitudes: Array, min_rows: int) -> bool:
    """Return whether fewer than ``min_rows`` people dominate a variable, given the sum of the sites' tallies.

    >>> ages = np.arange(30.0, 80.0)
    >>> [is_dominated(tally_magnitudes(values, None), 5) for values in (ages, ages + 1e6 * (ages == 47))]
    [False, True]
    """
    people = np.rint(magnitudes)
    occupied = np.flatnonzero(people)
    if not len(occupied):
        return False
    if occupied[-1] in (0, MAGNITUDES - 1):  # the distances are off the scale, where they cannot be compared
        return True

    squares = 4.0 ** np.arange(MAGNITUDES)
    for magnitude in occupied[::-1]:
        if people[magnitude:].sum() >= min_rows:
            break
        if squares[magnitude] > _DOMINANCE_RATIO * (people[:magnitude] @ squares[:magnitude]):
            return True
    return False
