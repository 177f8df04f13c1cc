"""Which disclosures a review lists in full, and which it sums up in a few words."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.deployment.node.review.model import Item
from hansa.privacy.statement_record import Disclosure

_HELD_OUT_TAGS: Final = ("hansa.split-rows/1", "hansa.person-rows/1", "hansa.validation-mask/1")
"""The messages with which the parties of a vertical run agree on their test and validation rows."""
_HELD_OUT: Final = "which rows are held out, which can reveal the latest rows, the rows of one group or person, and the classes' shares"


def is_prominent(disclosure: Disclosure) -> bool:
    """Return whether a disclosure is listed in full, because its message is no routine one."""
    return disclosure.content_kind not in ("sizes", "control", "overlap")


def summarize_disclosures(label: str, disclosures: Sequence[Disclosure]) -> list[Item]:
    """List what a receiver learns about the data, sum up the other messages briefly, and keep those as a detail."""
    in_full = [each for each in disclosures if is_prominent(each) and each.tag not in _HELD_OUT_TAGS]
    points = list(dict.fromkeys(each.discloses for each in in_full))
    minor = tuple(dict.fromkeys(each.discloses for each in disclosures if each not in in_full))
    if not minor:
        return [Item(label, points=tuple(points))]

    if any(each.tag in _HELD_OUT_TAGS for each in disclosures):
        points.append(_HELD_OUT)

    kinds = {each.content_kind for each in disclosures}
    if "overlap" in kinds:
        points.append("which records (IDs) the sites have in common")

    contents = []
    if "sizes" in kinds:
        contents.append("counts of rows, IDs or columns")
    if "control" in kinds:
        contents.append("keys and control signals")
    if contents:
        points.append(f"protocol messages with {', '.join(contents)}")

    return [Item(label, points=tuple(points)), Item(f"{label}: protocol messages", points=minor, is_detail=True)]
