"""The sections of a review that concern earlier runs: what differencing would reveal, and gaps in the ledger."""

from __future__ import annotations

from typing import Final

from hansa.core.escaping import printable, unmistakable
from hansa.deployment.guard.run_facts import BudgetFacts
from hansa.deployment.node.review.model import Item, Section, as_sentence

_MAX_CHARS: Final = 2000
_WHY_ASKED: Final = (
    "Other sites answered an earlier exact query on the same columns, and the hub does not rule out that the members"
    " have changed since. The node cannot verify that, so check it with the sites concerned."
)
_IF_APPROVED: Final = "Later queries on these columns over the same sites are not held back for this reason again."


def describe_history(budget: BudgetFacts | None, dataset: str) -> list[Section]:
    """Return the warnings that follow from a dataset's earlier runs; nothing if there are none."""
    if budget is None:
        return []

    sections = []
    if budget.differencing:
        lead = f"Subtracting the answers would reveal {printable(budget.differencing, _MAX_CHARS)}."
        items = (Item("Why you are asked", _WHY_ASKED), Item("If you approve", _IF_APPROVED))
        sections.append(Section("differencing", "Together with earlier queries", lead, items, tone="bad"))

    if budget.gap:
        remedy = f"Review the missed runs with hansa budget, then run: hansa budget confirm {unmistakable(dataset)}"
        items_of_gap = (
            Item("Effect", "The spend shown here may be too low, and any limit on this dataset is frozen."),
            Item("What to do", remedy),
        )
        sections.append(Section("ledger", "Unconfirmed spend", as_sentence(budget.gap), items_of_gap, tone="open"))

    return sections
