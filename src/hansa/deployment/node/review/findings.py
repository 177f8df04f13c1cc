"""The section of a review that shows what the node found when it loaded the run's data. Only the owner sees it."""

from __future__ import annotations

from typing import Final

from hansa.core.escaping import printable
from hansa.deployment.guard.run_facts import DataFacts
from hansa.deployment.node.review.model import Item, Section

LOADING: Final = "The node is still reading the data, so its rows, its columns and any problems are not known yet."
_TITLE: Final = "Findings in the data"
_MAX_CHARS: Final = 2000
_IF_APPROVED: Final = (
    "The submitter learns that the plan cannot use this dataset, but not why. That counts as a query, because a plan"
    " can be written to fail only if a certain person is in the data. If you reject the run after a finding, the"
    " submitter learns just as much, so do not give a reason that concerns the rows."
)


def describe_findings(data: DataFacts | None) -> list[Section]:
    """Return the section on the findings of the data review; nothing if there are none."""
    if data is None:
        return []
    if data.is_loading:
        return [Section("findings", _TITLE, LOADING, tone="open")]

    # The texts quote cells, and names from the submitter's plan.
    items = []
    if data.problem:
        items.append(Item("Problem", printable(data.problem, _MAX_CHARS), tone="bad"))
        items.append(Item("If you approve", _IF_APPROVED))
    if data.warnings:
        points = tuple(printable(warning, _MAX_CHARS) for warning in data.warnings)
        items.append(Item("Warnings", points=points, tone="open"))

    if data.problem:
        return [Section("findings", _TITLE, "This plan cannot use the dataset.", tuple(items), tone="bad")]
    if data.warnings:
        return [Section("findings", _TITLE, "The plan can use the dataset, with warnings.", tuple(items), tone="open")]
    return []
