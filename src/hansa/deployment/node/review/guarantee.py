"""A run's privacy guarantee and its cost, explained for a reader who is not a cryptographer."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Final

from hansa.core.escaping import unmistakable
from hansa.core.privacy.claim import DPClaim
from hansa.deployment.node.review.model import Item, Section, Tone, as_sentence, name_machines
from hansa.deployment.node.run_facts import BudgetFacts, RunFacts
from hansa.privacy.statement import Statement

WEAK_EPSILON: Final = 10.0
"""The epsilon above which a guarantee is not marked as good: e^10 is over 20,000."""
_CHANGES: Final = {
    ("example", "add/remove"): "Adding or removing one record",
    ("example", "replace-one"): "Changing one record",
    ("client", "add/remove"): "Adding or removing one whole site",
    ("client", "replace-one"): "Changing all data of one site",
    ("label", "replace-one"): "Changing one record's label",
}
_UNITS: Final = {"example": "each record", "client": "each site as a whole", "label": "each record's label only"}
_SEMI_HONEST: Final = "Semi-honest means following the protocol, but studying everything received."


def describe_guarantee(statement: Statement, facts: RunFacts | None) -> Section:
    """Describe the guarantee. It is marked as good only if DP with a moderate epsilon covers the model and whole records."""
    items = [Item("Warning", as_sentence(text), tone="open") for text in statement.warnings]
    void = [guarantee for guarantee in statement.model_guarantees if guarantee.voided_by or guarantee.not_covered]
    items += [
        Item("With earlier runs", as_sentence(str(guarantee)), tone="bad" if guarantee in void else "")
        for guarantee in statement.model_guarantees
    ]
    for claim in statement.dp:
        items += _explain_claim(claim, facts is None or facts.reports_metrics)

    if statement.visibility:
        items.append(Item("This site's contribution", _name_aggregator(statement.visibility, facts)))

    lead, tone = _summarize(statement)
    if void:
        lead = f"{lead} It does not cover the earlier runs that this one builds on."
        tone = "open"

    if statement.threats:
        model, *more = statement.threats
        gloss = _SEMI_HONEST if "semi-honest" in model.lower() else ""
        items.append(Item("Threat model", gloss, tuple(re.split(r"(?<=\.) (?=[A-Z])", model))))
        items += [Item("Further threat models", points=tuple(more), is_detail=True)] if more else []

    items += [
        Item(label.strip().capitalize(), text, is_detail=True)
        for label, text in statement.rows()
        if label.strip() in ("Constructions", "specified in")
    ]
    return Section(key="guarantee", title="The guarantee", lead=lead, items=tuple(items), tone=tone)


def _summarize(statement: Statement) -> tuple[str, Tone]:
    if statement.guarantee.startswith("none. With toy keys"):
        return "None. The plan uses toy keys, so its encryption protects nothing.", "bad"

    if statement.dp:
        claims = "; ".join(f"{_format_parameters(claim)} for {_UNITS[claim.unit]}" for claim in statement.dp)
        strong = any(
            claim.unit != "label" and claim.epsilon is not None and claim.epsilon <= WEAK_EPSILON
            for claim in statement.dp
        )
        return f"Differential privacy: {claims}.", "good" if strong else "open"

    if "no differential privacy holds" not in statement.guarantee:  # a protocol's own promise, or a node of 0.2.0
        return as_sentence(statement.own_guarantee.removeprefix("that of the threat model, and ")), ""

    no_dp = "This run has no differential privacy: the result can reveal information about single records."
    if not statement.protects or "sees every update" in statement.visibility:
        return f"None. {no_dp} The receivers see this site's messages unprotected, and must be trusted.", "bad"
    return f"{no_dp} Only the protocol limits what the receivers learn.", "open"


def _format_parameters(claim: DPClaim) -> str:
    if claim.epsilon is None:
        return "ε not computed"
    return f"ε = {claim.epsilon:.3g}, δ = {claim.delta:g}"


def _explain_claim(claim: DPClaim, reports_metrics: bool) -> Iterator[Item]:
    if claim.epsilon is not None:
        change = _CHANGES.get((claim.unit, claim.adjacency), f"Changing one {claim.unit}")
        if claim.epsilon <= WEAK_EPSILON:
            exception = f", except with probability {claim.delta:g}" if claim.delta else ""
            factor = f"{math.exp(claim.epsilon):,.{2 if claim.epsilon < 2 else 0}f}"
            text = f"{change} makes no outcome of the run more than {factor} times as likely (e^ε){exception}."
        else:
            text = f"{change} can make an outcome e^{claim.epsilon:.3g} times as likely. This bound is very weak."

        if claim.replace_epsilon is not None:
            text += f" For one record of a site that is known to take part, ε is {claim.replace_epsilon:.3g}."

        yield Item("What it means", text)

    if claim.assumptions:
        yield Item("It assumes that", points=claim.assumptions)

    # Test metrics are no gap for a node that reports none.
    exclusions = tuple(text for text in claim.exclusions if reports_metrics or not text.startswith("test metrics"))
    if exclusions:
        yield Item("It does not cover", points=exclusions)

    rows = dict(claim.rows())
    mechanism = tuple(f"{key}: {rows[key]}" for key in ("unit", "mechanism", "sampling", "note") if key in rows)
    yield Item("Mechanism", points=mechanism, is_detail=claim.epsilon is not None)


def _name_aggregator(visibility: str, facts: RunFacts | None) -> str:
    server = None if facts is None else facts.roles.get("server")
    if server is None or (facts is not None and "edge" in facts.roles):
        return as_sentence(visibility)
    place = "this site" if server.here else name_machines(server)
    return as_sentence(visibility.replace("the aggregating party", f"the aggregating party ({place})", 1))


def describe_cost(budget: BudgetFacts, dataset: str) -> Section:
    """Describe what a run costs of its dataset's privacy budget, and what remains."""
    name = unmistakable(dataset)
    items = []

    if budget.cost is None:
        lead = (
            f"This run has no privacy budget, so it is not counted. After it, no epsilon holds for all runs on {name}."
        )
    else:
        lead = f"This run costs ε = {budget.cost:.3g}. "
        if budget.limit is None:
            lead += f"The node's policy sets no limit for {name}."
        else:
            lead += f"Of the limit of {budget.limit:g} for {name}, {max(0.0, budget.limit - budget.after):.3g} then remains."
        lead += " Earlier runs without a budget are not counted." if budget.unbudgeted else ""

    if budget.cost is not None or budget.before:
        after = "" if budget.cost is None else f", and {budget.after:.3g} with this one"
        scope = f" ({budget.scope})" if budget.scope else ""
        items.append(Item("Runs with a budget", f"They compose to ε = {budget.before:.3g} so far{after}{scope}."))

    if budget.unbudgeted:
        runs = f"{budget.unbudgeted} earlier run{'s' * (budget.unbudgeted != 1)}"
        text = f"{runs} used {name} without a privacy budget, so no epsilon holds for all runs on this dataset."
        items.append(Item("Not counted", text, tone="open"))

    tone: Tone = "open" if budget.cost is None or budget.unbudgeted else ""
    return Section(key="cost", title="Cost and remaining budget", lead=lead, items=tuple(items), tone=tone)
