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
_TWO_MODELS: Final = (
    "Whoever has both models can read these people's values and outcomes from the difference, in trees often exactly."
    " The submitter, the hub and the other sites can keep the earlier model. A query's answer or an evaluation can take"
    " the place of either model."
)
_BEFORE_RETRAINING: Final = (
    "Reject the run until more people have changed, or ask for a plan with differential privacy. Approve if you trust"
    " everyone who has the earlier result. The node cannot tell whether changes at other sites hide the difference."
)


def describe_history(budget: BudgetFacts | None, dataset: str, *, differs_from_model: bool = False) -> list[Section]:
    """Return the warnings that follow from a dataset's earlier runs; nothing if there are none."""
    if budget is None:
        return []

    sections = []
    if budget.differencing:
        sections.append(_describe_differencing(budget, differs_from_model))

    if budget.gap:
        remedy = f"Review the missed runs with hansa budget, then run: hansa budget confirm {unmistakable(dataset)}"
        items_of_gap = (
            Item("Effect", "The spend shown here may be too low, and any limit on this dataset is frozen."),
            Item("What to do", remedy),
        )
        sections.append(Section("ledger", "Unconfirmed spend", as_sentence(budget.gap), items_of_gap, tone="open"))

    return sections


def _describe_differencing(budget: BudgetFacts, differs_from_model: bool) -> Section:
    if differs_from_model:
        title = "Together with earlier runs"
        method = "Comparing this run's result with an earlier one"
        advice = [Item("What two models reveal", _TWO_MODELS), Item("Before you approve", _BEFORE_RETRAINING)]
    else:
        title = "Together with earlier queries"
        method = "Subtracting an earlier answer"
        advice = [Item("Before you approve", _BEFORE_APPROVAL)]

    causes = budget.differencing.splitlines()
    lead = " ".join(f"{method} could reveal {printable(each, _MAX_CHARS)}." for each in causes)
    return Section("differencing", title, lead, (*advice, Item("If you approve", _IF_APPROVED)), tone="bad")
