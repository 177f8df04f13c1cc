"""The sections of a review that concern earlier runs: what differencing would reveal, and gaps in the ledger."""

from __future__ import annotations

from typing import Final

from hansa.core.escaping import printable, unmistakable
from hansa.deployment.guard.run_facts import BudgetFacts
from hansa.deployment.node.review.model import Item, Section, as_sentence

_MAX_CHARS: Final = 2000
_BEFORE_APPROVAL: Final = (
    "The node knows only its own rows. If the rows of other sites differ too, that may hide the difference at this"
    " site. Approve if the change has a reason in the study, or if you trust everyone who has the earlier answer."
)
_IF_APPROVED: Final = (
    "The approval covers all of this, and a repeat over the same known sites and rows raises no warning."
)


def describe_history(budget: BudgetFacts | None, dataset: str) -> list[Section]:
    """Return the warnings that follow from a dataset's earlier runs; nothing if there are none."""
    if budget is None:
        return []

    sections = []
    if budget.differencing:
        causes = budget.differencing.splitlines()
        lead = " ".join(f"Subtracting an earlier answer could reveal {printable(each, _MAX_CHARS)}." for each in causes)
        items = (Item("Before you approve", _BEFORE_APPROVAL), Item("If you approve", _IF_APPROVED))
        sections.append(Section("differencing", "Together with earlier queries", lead, items, tone="bad"))

    if budget.gap:
        remedy = f"Review the missed runs with hansa budget, then run: hansa budget confirm {unmistakable(dataset)}"
        items_of_gap = (
            Item("Effect", "The spend shown here may be too low, and any limit on this dataset is frozen."),
            Item("What to do", remedy),
        )
        sections.append(Section("ledger", "Unconfirmed spend", as_sentence(budget.gap), items_of_gap, tone="open"))

    return sections
