"""The count of the people whose sites are too small for an analysis that treats each site on its own.

Such a site adds nothing to the query's sums. If its rules trust a secure sum, it still adds the size of its cohort to one
total of all those sites, so that the answer can say how many people it lacks.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.query import Sums

ABSENT_PEOPLE: Final = "@absent people"
"""The name of the sum that holds :class:`AbsentPeople`."""
AT_ABSENT_SITE: Final = "being at a site with too few people to take part"
"""The phrase that completes "left out for"."""


class AbsentPeople(NamedTuple):
    """The small sites that stay out but let themselves be counted, and the rows and people of their cohorts."""

    sites: int = 0
    rows: int = 0
    people: int = 0


def read_absent_people(total: Sums) -> AbsentPeople:
    """Return the count among an exchange's totals; zeros if the exchange had none."""
    if ABSENT_PEOPLE not in total:
        return AbsentPeople()
    return AbsentPeople(*np.rint(total[ABSENT_PEOPLE]).astype(int).tolist())
