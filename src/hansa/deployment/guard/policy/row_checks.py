"""When the rows of two runs without DP differ in so few people that comparing the results could reveal their values."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import numpy as np

from hansa.core.disclosure.row_sets import CHECKSUM_TYPE
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.row_sketches import RowSketch

Cause: TypeAlias = Literal["version", "definitions", "selection", "missing"]

CAUSES: Final[dict[Cause, str]] = {
    "version": "only their rows were erased, added or corrected",
    "definitions": "the study cohorts, variables or weights differ only in them",
    "selection": "listed levels, weights or a formula leave them out of one answer",
    "missing": "missing or rare values leave them out of one answer",
}
"""The words that follow "because" for each cause."""
_MIN_PEOPLE_FOR_MODELS: Final = 10
"""The trees' totals cover this many people even under a lower ``min_rows``, so the difference of two models must too."""


def find_min_people(policy: Policy, *, is_model: bool) -> int:
    """Return the number of people below which a difference is small, given whether a model is on either side."""
    return max(policy.min_rows, _MIN_PEOPLE_FOR_MODELS) if is_model else policy.min_rows


def find_cause(new: RowSketch, earlier: RowSketch, min_rows: int) -> Cause | None:
    """Return why two sketches differ in some people, but fewer than ``min_rows``; None if they do not."""
    if not _are_comparable(new, earlier, min_rows):
        return None

    differs = np.frombuffer(new.checksums, CHECKSUM_TYPE) != np.frombuffer(earlier.checksums, CHECKSUM_TYPE)
    people = int(np.count_nonzero(differs))
    if new.table != earlier.table:
        # A corrected person leaves one bucket and enters another, so this is the larger of those who left and who came.
        people = (people + abs(new.people - earlier.people) + 1) // 2
    if not 0 < people < min_rows:
        return None

    if new.table != earlier.table:
        return "version"
    if new.definitions != earlier.definitions:
        return "definitions"

    # A query of a column leaves out the people without a value, of whom a model with more rows has no value either.
    larger, smaller = (new, earlier) if new.people > earlier.people else (earlier, new)
    if larger.is_model and not smaller.is_model:
        return None
    return "selection" if new.selection != earlier.selection else "missing"


def _are_comparable(new: RowSketch, earlier: RowSketch, min_rows: int) -> bool:
    kinds = {new.kind, earlier.kind}
    if kinds == {"rows"}:
        return True
    if kinds == {"content"}:
        return new.definitions == earlier.definitions and new.table != earlier.table

    # Rare flags are all nearly equal. And however many people change, some small group gains or loses only a few.
    if min(new.people, earlier.people) < min_rows:
        return False
    if kinds == {"values"}:
        return new.definitions != earlier.definitions
    return kinds == {"rows", "group"} and new.table == earlier.table


def needs_owner(policy: Policy, cause: str) -> bool:
    """Return whether a difference with this cause holds a run back until the owner has seen it."""
    return cause != "selection" or policy.disclosure.check_complements
