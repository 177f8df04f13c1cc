"""Which disclosures a review lists in full, and which it sums up in a few words."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.deployment.node.review.model import Item
from hansa.privacy.statement_record import Disclosure


def is_prominent(disclosure: Disclosure) -> bool:
    """Return whether a disclosure is listed in full, because its message is no routine one."""
    return disclosure.content_kind not in ("sizes", "control", "overlap")


def summarize_disclosures(label: str, disclosures: Sequence[Disclosure]) -> list[Item]:
    """List what a receiver learns about the data, sum up the other messages briefly, and keep those as a detail."""
    points = list(dict.fromkeys(each.discloses for each in disclosures if is_prominent(each)))
    minor = tuple(dict.fromkeys(each.discloses for each in disclosures if not is_prominent(each)))
    if not minor:
        return [Item(label, points=tuple(points))]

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
