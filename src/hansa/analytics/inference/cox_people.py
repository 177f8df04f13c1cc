"""How a Cox model treats a person with several rows.

The partial likelihood does not change if a follow-up is split into intervals, as it is for a time-dependent covariate. Such
rows need no clustering. A person's rows are *dependent* only if they overlap in time, or have several events.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.analytics.inference.follow_up import FollowUp
from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.tensor import Array

DEPENDENT: Final = "dependent rows"
"""The sum that counts the parties with dependent rows, and the entry of the state that asks for it."""
UNLINKED_ROWS: Final = (
    "If a follow-up is split into several rows, the data must name its person column; a coarse or merged grid otherwise"
    " counts that person twice."
)


def has_dependent_rows(rows: FollowUp, persons: Array | None) -> bool:
    """Return whether some person has several events, or is at risk in two rows at once."""
    if persons is None:
        return False

    order = np.lexsort((rows.entry, persons))
    earlier, later = order[:-1], order[1:]
    overlaps = (persons[earlier] == persons[later]) & (rows.entry[later] < rows.time[earlier])
    return bool(overlaps.any() or (np.bincount(persons[rows.died]) > 1).any())


def find_continued_rows(rows: FollowUp, persons: Array | None) -> Array:
    """Return the mask of the rows that end without an event, and whose person's follow-up goes on in a later row."""
    if persons is None:
        return np.zeros(len(rows.time), bool)

    last_entries = np.full(persons.max(initial=0) + 1, -np.inf)
    np.maximum.at(last_entries, persons, rows.entry)
    return np.asarray(~rows.died & (rows.time <= last_entries[persons]) & (persons != UNIDENTIFIED))


def describe_unclustered(parties_with_dependent_rows: float) -> str:
    """Return the remark of a model that is not clustered although people have several rows."""
    if parties_with_dependent_rows < 0.5:
        return (
            f"{SEVERAL_ROWS}, which only split their follow-up and have at most one event, so the standard errors and"
            " tests need no clustering."
        )
    return (
        f"{SEVERAL_ROWS}, but the standard errors, intervals and tests treat the rows as independent, so they can be far"
        ' off. Clustering would show the pooled risk sets to the sites. To cluster by person, set strata = "site".'
    )
