"""Sites with fewer than ``min_site_rows`` people, which add zeros to every sum so that the others can still answer.

A sum hides less if some of its terms are zero. Each exchange therefore carries a roll call, from which the server learns how
many sites add nothing, and whether the rest are enough for the ``min_parties`` of each. As with pooled tallies, the sites
trust it to end the query otherwise. A machine of 0.4.0 knows no roll call, so in a run with one, a small site refuses.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.analytics.query import Sums
from hansa.core.disclosure import DisclosureError
from hansa.core.tensor import Array

ROLL_CALL: Final = "@roll call"
"""The sum whose entry 0 counts the small sites, and whose entry k counts the other sites that have ``min_parties = k``."""
ROLL_CALL_SIZE: Final = 17
"""The last entry also stands for every larger ``min_parties``, so a site in it tolerates no small site."""


def answer_roll_call(min_parties: int, *, is_small: bool) -> Array:
    """Return a site's term of the roll call."""
    term = np.zeros(ROLL_CALL_SIZE)
    term[0 if is_small else min(min_parties, ROLL_CALL_SIZE - 1)] = 1
    return term


def require_enough_sites(total: Sums) -> None:
    """Raise ``DisclosureError`` if the sites that are not small are fewer than one of them requires."""
    small_sites, adding_sites = _count_sites(total)
    if not small_sites:
        return

    min_parties = max(1, int(np.flatnonzero(total[ROLL_CALL] > 0.5)[-1]))
    if adding_sites < min_parties or min_parties == ROLL_CALL_SIZE - 1:
        raise DisclosureError(
            f"at {small_sites} of {small_sites + adding_sites} sites, the rows are fewer than min_site_rows, and a policy's"
            f" min_parties does not allow a sum over the other {adding_sites}",
            remedy="invite larger sites in their place",
        )


def describe_small_sites(total: Sums) -> list[str]:
    """Return the remark on the sites that added nothing, if there are any."""
    small_sites, adding_sites = _count_sites(total)
    if not small_sites:
        return []

    sites = f"{adding_sites} of {small_sites + adding_sites} sites"
    return [f"The answer covers {sites}, because a site with fewer rows than its min_site_rows adds nothing."]


def _count_sites(total: Sums) -> tuple[int, int]:
    """Return the numbers of the small sites and of the others; zeros if the exchange had no roll call."""
    if ROLL_CALL not in total:
        return 0, 0
    return round(total[ROLL_CALL][0]), round(total[ROLL_CALL][1:].sum())
