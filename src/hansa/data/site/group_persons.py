"""The plan's group column as the person, for a table whose binding names none.

Counting groups in place of rows only tightens ``min_rows`` and the sensitivity of a noisy sum. But the submitter chooses
the column, which may hold wards, visits or a diagnosis. Three things therefore stay as they are without it: the budget is
promised per row, DP-SGD's public size counts rows, and queries see no persons.
"""

from __future__ import annotations

import warnings
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.plurals import format_count
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed
from hansa.data.key_names import PERSON_KEY, is_named
from hansa.data.readers.detection.key_evidence import are_long_codes
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.persons import normalize_identifier
from hansa.data.site.request import DataRequest

_FEW_GROUPS: Final = 20
_MANY_ROWS: Final = 20
"""Few groups with this many rows on average are more likely wards than people."""


def count_groups_as_persons(data: FederatedData, request: DataRequest, *, warns: bool) -> FederatedData:
    """Return the data with the plan's groups as its persons, unless it has some. The function is idempotent.

    Args:
        data, request: the rows after their split, and what the plan asks of them.
        warns: whether to warn of groups that are too coarse for people. It quotes counts, so only the owner may see it.
    """
    origin = data.origin
    column = request.person
    if not column or not isinstance(data, Packed) or origin.persons is not None or origin.groups is None:
        return data
    if origin.partition is None or fold(origin.partition.split_by) != fold(f"group:{column}"):
        return data

    names, codes = np.unique(origin.groups, return_inverse=True)
    is_key = is_named(PERSON_KEY, column) or are_long_codes(names)
    are_large = not is_key and len(codes) >= _MANY_ROWS * len(names)
    are_few = not is_key and len(names) < _FEW_GROUPS and len(names) < len(codes)
    finding = f"split_by: '{column}' has {format_count(len(names), 'group')} for {format_count(len(codes), 'row')}"

    # Under DP, one row must not decide what the noise covers, so the groups count however few they are.
    if are_few and are_large and not request.dp_unit:
        if warns:
            remedy = "if they are people, set person in the binding"
            warnings.warn(f"{finding}, so min_rows counts rows and not groups; {remedy}", stacklevel=2)
        return data

    if warns and (are_few or are_large):
        warnings.warn(
            f"{finding}, and each counts as one person, which can cost much accuracy; if they are not people, set"
            " person in the binding, or use split_by=column:COLUMN",
            stacklevel=2,
        )

    counted = data.with_changes(origin=replace(origin, persons=_number_groups(names)[codes], persons_are_groups=True))
    counted.spec = data.spec
    return counted


def _number_groups(names: Array) -> Array:
    """Return the person of each distinct group. Spellings of one identifier are merged, as in a ``person`` column."""
    numbers = {normalize_identifier(MISSING_CATEGORY): UNIDENTIFIED}
    identifiers = [normalize_identifier(str(name)) for name in names.tolist()]
    return np.array([numbers.setdefault(name, UNIDENTIFIED + len(numbers)) for name in identifiers], np.int64)
