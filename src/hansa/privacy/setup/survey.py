"""A site's part in the private setup: one noisy release about the columns that the plan's codebook lacks.

A column with the weight w gets the setup's noise multiplier divided by sqrt(w). The weights add up to 1, so one person
changes all counts together by no more than that multiplier allows. The target has a weight of at least 0.3, and the
features divide the rest equally.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa.core.table.column_survey import PrivateSetup, Survey
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import subkey
from hansa.data.federated import FederatedData, Packed
from hansa.data.signature.site_schema import get_target
from hansa.errors import DataError
from hansa.privacy.setup.levels import select_levels
from hansa.privacy.setup.ranges import count_values

_TARGET_WEIGHT: Final = 0.3
"""A run can do without a feature, but not without a class or the target's scale."""


def survey_party(data: FederatedData, party: int, setup: PrivateSetup, *, min_people: int, key: bytes) -> Survey:
    """Return the survey of one party's training and test rows, from data that was read for a survey.

    Raises:
        DataError: the data comes from no table.
    """
    cells = data.origin.raw.undeclared
    if cells is None or not isinstance(data, Packed):
        raise DataError("a private setup learns the columns of a table, and these data are none; set setup_share = 0")

    rows = data.rows[data.offsets[party] : data.offsets[party + 1]]
    persons = rows if data.origin.persons is None else data.origin.persons[rows]
    columns = {name: column[rows] for name, column in cells.items()}
    return survey_columns(columns, persons, get_target(data), setup, min_people=min_people, key=key)


def survey_columns(
    columns: Mapping[str, Array], persons: Array, target: str, setup: PrivateSetup, *, min_people: int, key: bytes
) -> Survey:
    """Return the survey of some rows.

    Args:
        columns: floats with NaN for a gap, or labels as Python objects.
        persons: each row's person.
        target: the target's name, whether or not it is among the columns.
        setup: the budget.
        min_people: the site's ``min_rows``, below which it names no level.
        key: 32 secret bytes, not used for any other noise.
    """
    weights = dict.fromkeys(columns, 1.0)
    for name in columns:
        if fold(name) == fold(target):
            weights[name] = max(1.0, (len(columns) - 1) * _TARGET_WEIGHT / (1 - _TARGET_WEIGHT))
    total_weight = sum(weights.values())

    numbers = {}
    levels = {}
    for index, (name, cells) in enumerate(sorted(columns.items())):
        weight = weights[name] / total_weight
        multiplier = setup.multiplier / math.sqrt(weight)
        column_key = subkey(key, "column", index)

        if cells.dtype == np.float64:
            numbers[name] = count_values(cells, persons, multiplier, column_key)
        else:
            delta = setup.threshold_delta * weight
            levels[name] = select_levels(
                cells, persons, std=multiplier, delta=delta, min_people=max(min_people, 1), key=column_key
            )

    return Survey(numbers, levels)
