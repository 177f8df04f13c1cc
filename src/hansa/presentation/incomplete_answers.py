"""The remarks that say which sites an answer lacks. They change what its numbers describe, so they precede them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from hansa.errors import join_names

INCOMPLETE: Final = "The answer is incomplete"
"""The start of such a remark."""
_OMISSION: Final = re.compile(r"(?:person is|people are) left out|is left out for| is not adjusted for ")


def select_gaps(remarks: Iterable[str]) -> list[str]:
    """Return the remarks that stand above a table."""
    return [remark for remark in remarks if remark.startswith(INCOMPLETE)]


def states_omission(remark: str) -> bool:
    """Return whether a remark says which sites, people or covariates an estimate lacks.

    >>> states_omission("Some people are left out of this model for an extreme value of troponin.")
    True
    """
    return remark.startswith(INCOMPLETE) or _OMISSION.search(remark) is not None


def drop_gaps(remarks: Iterable[str]) -> list[str]:
    """Return the remarks that are printed below a table."""
    return [remark for remark in remarks if not remark.startswith(INCOMPLETE)]


def summarize_gaps(remarks_by_part: Mapping[str, Iterable[str]], *, names_parts: bool) -> list[str]:
    """Return each gap of an answer's parts once. With ``names_parts``, one that only some of them have names those.

    >>> summarize_gaps({"crude": [], "by site": [f"{INCOMPLETE}: 1 of 4 sites is missing."]}, names_parts=True)
    ["The answer is incomplete in 'by site': 1 of 4 sites is missing."]
    """
    parts_by_gap: dict[str, list[str]] = {}
    for name, remarks in remarks_by_part.items():
        for gap in select_gaps(remarks):
            parts_by_gap.setdefault(gap, []).append(repr(name))

    summaries = []
    for gap, parts in parts_by_gap.items():
        place = f" in {join_names(parts)}" if names_parts and len(parts) < len(remarks_by_part) else ""
        summaries.append(INCOMPLETE + place + gap.removeprefix(INCOMPLETE))
    return summaries
