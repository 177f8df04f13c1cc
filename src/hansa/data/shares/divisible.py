"""What the division of a data set needs to know of its format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

Rows = npt.NDArray[np.integer]

OWN_DIVISION: Final = 'divide it yourself, and name each part under [data], as in sites.north = { path = "north" }'
"""The remedy for data that Hansa cannot divide."""


class ExampleSet(NamedTuple):
    """The training set of a data set, or one of its predefined validation and test sets.

    Args:
        name: the set's name in messages.
        size: the number of its examples.
        labels: the label of each example; None if they are unknown.
    """

    name: str
    size: int
    labels: npt.NDArray[Any] | None


class Divisible(NamedTuple):
    """A data set whose examples can be written out in its own format.

    Args:
        sets: its sets, of which the first is the training set.
        write: writes the examples at the given positions, for each of the sets, to a new path.
        read_column: returns a named column of the training set; None if the format has no columns.
    """

    sets: Sequence[ExampleSet]
    write: Callable[[Sequence[Rows], Path], None]
    read_column: Callable[[str], npt.NDArray[Any]] | None = None
