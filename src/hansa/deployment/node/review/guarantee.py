"""A run's privacy guarantee and its cost, explained for a reader who is not a cryptographer.

This builds two sections of the review that an owner reads before approving a run. A section has a *lead*, which is its
summary, and a list of items. Its *tone* marks it as "good", "bad", or "open" if it deserves the reader's attention.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Final

from hansa.core.escaping import unmistakable
from hansa.core.plurals import format_count
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.deployment.guard.run_facts import BudgetFacts, RunFacts
from hansa.deployment.node.review.model import Item, Section, Tone, as_sentence, name_machines
from hansa.privacy.claims import list_exclusions
from hansa.privacy.statement import Statement

# How two neighbouring datasets differ, by a DP claim's unit and adjacency.
_CHANGES: Final = {
    ("example", "add/remove"): "Adding or removing one record",
    ("example", "replace-one"): "Changing one record",
    ("client", "add/remove"): "Adding or removing one whole {}",
    ("client", "replace-one"): "Changing all data of one {}",
    ("label", "replace-one"): "Changing one record's label",
}
_UNITS: Final = {"example": "each record", "client": "each {} as a whole", "label": "each record's label only"}
_FLEET_COLLUSION: Final = (
    "Together, the helper and a gateway can read every report. Devices are protected from the operators only if these"
    " two belong to independent organisations, which Hansa cannot check."
)
_SEMI_HONEST: Final = "Semi-honest means following the protocol, but studying everything received."


def describe_guarantee(statement: Statement, facts: RunFacts) -> Section:
    """Describe the guarantee. It is marked as good only if its rating is strong."""
    warnings = (*statement.rating.warnings, *statement.warnings)
    if facts.risks.confinement:
        # The plan's warning about its bundle cannot know the launcher, so the one among the outflows replaces it.
        warnings = tuple(text for text in warnings if facts.bundle not in text)
    items = [Item("Warning", as_sentence(text), tone="open") for text in warnings]

    # A model that builds on earlier runs has a further guarantee, for all of them together.
    covers_earlier_runs = True
    for guarantee in statement.model_guarantees:
        text = as_sentence(str(guarantee))
        has_gap = bool(guarantee.voided_by or guarantee.not_covered)
        if has_gap:
            covers_earlier_runs = False
            items.append(Item("With earlier runs", text, tone="bad"))
        else:
            items.append(Item("With earlier runs", text))

    contributor = "device" if facts.population else "site"
    for claim in statement.dp:
        items += _explain_claim(claim, facts.reports_metrics, contributor)
        items += _explain_for_person(claim, facts)
    if statement.dp:
        items += _explain_min_rows(facts)
        items += _warn_of_few_rows(facts)

    if statement.visibility:
        label = "This site's contribution" if contributor == "site" else "A device's contribution"
        items.append(Item(label, _name_aggregator(statement.visibility, facts)))
    if contributor == "device":
        items.append(Item("Collusion", _FLEET_COLLUSION, tone="open"))
    items += _describe_threats(statement)

    # The statement's own table says which cryptographic constructions the plan uses, and where they are specified.
    for label, text in statement.rows():
        if label.strip() in ("Constructions", "specified in"):
            items.append(Item(label.strip().capitalize(), text, is_detail=True))

    lead, tone = _summarize(statement, contributor)
    data = facts.data
    if statement.dp and data is not None and data.most_rows > 1 and not facts.risks.bounds_persons:
        lead = f"{lead} It does not cover a person with several rows."
        tone = "open"
    if not covers_earlier_runs:
        lead = f"{lead} It does not cover the earlier runs that this one builds on."
        tone = "open"
    return Section(key="guarantee", title="The guarantee", lead=lead, items=tuple(items), tone=tone)


def explain_epsilons(statement: Statement, facts: RunFacts) -> Iterator[Item]:
    """Yield what each known epsilon means, for the first screen."""
    contributor = "device" if facts.population else "site"
    for claim in statement.dp:
        if claim.epsilon is None:
            continue

        meaning = _explain_epsilon(claim, claim.epsilon, contributor)
        if claim.unit == "example":
            meaning += f" {_explain_several_sites(claim)}"
        yield Item("What ε means", meaning)


def _explain_several_sites(claim: DPClaim) -> str:
    """Say what a claim for one record means for a person who has a record at each of several sites.

    If each site adds all of the noise, the sites' releases compose. Otherwise the person's records add up under one noise,
    and only group privacy bounds the loss.
    """
    if claim.noise_source in ("learner", "sender"):
        return "For a person with records at several sites, ε can reach the sum over those sites."
    return "For a person with records at several sites, ε can exceed the sum over those sites."


def _describe_threats(statement: Statement) -> Iterator[Item]:
    """Yield the main threat model, sentence by sentence, and the others as a detail."""
    threats = statement.threat_models
    if not threats:
        return

    main_model, *other_models = threats
    gloss = _SEMI_HONEST if "semi-honest" in main_model.lower() else ""
    sentences = re.split(r"(?<=\.) (?=[A-Z])", main_model)  # at a space between a full stop and a capital
    yield Item("Threat model", gloss, points=tuple(sentences))

    if other_models:
        yield Item("Further threat models", points=tuple(other_models), is_detail=True)


def _summarize(statement: Statement, contributor: str) -> tuple[str, Tone]:
    """Return the guarantee in a sentence or two, and its tone. A ``contributor`` is a site or a device."""
    if statement.has_toy_keys:
        return "None. The plan uses toy keys, so its encryption protects nothing.", "bad"

    if statement.dp:
        claims = "; ".join(
            f"{_format_parameters(claim)} for {_UNITS[claim.unit].format(contributor)}" for claim in statement.dp
        )
        rating = statement.rating
        if rating.is_strong:
            return f"Differential privacy: {claims}.", "good"

        caution = " That is very weak." if rating.warnings else ""
        return f"Differential privacy: {claims}.{caution}", "open"

    if not statement.denies_dp:  # a protocol's own promise
        return as_sentence(statement.own_guarantee.removeprefix("that of the threat model, and ")), ""

    no_dp = "This run has no differential privacy: the result can reveal information about individual records."
    if not statement.protects or statement.shows_updates:
        return f"None. {no_dp} The receivers see this site's messages unprotected, and must be trusted.", "bad"
    return f"{no_dp} Only the protocol limits what the receivers learn.", "open"


def _format_parameters(claim: DPClaim) -> str:
    if claim.epsilon is None:
        return "ε not computed"
    return f"ε = {claim.epsilon:.3g}, δ = {claim.delta:g}"


def _explain_claim(claim: DPClaim, reports_metrics: bool, contributor: str) -> Iterator[Item]:
    """Yield what a DP claim means, what it assumes, what it does not cover, and its mechanism."""
    if claim.epsilon is not None:
        yield Item("What it means", _explain_epsilon(claim, claim.epsilon, contributor))

    if claim.assumptions:
        yield Item("It assumes that", points=claim.assumptions)

    exclusions = list_exclusions(claim, reports_metrics=reports_metrics)
    if exclusions:
        yield Item("It does not cover", points=exclusions)

    rows = dict(claim.rows())
    mechanism = tuple(f"{key}: {rows[key]}" for key in ("unit", "mechanism", "sampling", "note") if key in rows)
    yield Item("Mechanism", points=mechanism, is_detail=claim.epsilon is not None)


def _explain_for_person(claim: DPClaim, facts: RunFacts) -> Iterator[Item]:
    """Yield what a claim for one record means for a person with several rows."""
    data = facts.data
    if data is None or data.most_rows <= 1 or claim.unit == "client":
        return

    if facts.risks.bounds_persons:
        yield Item("For one person", "Each person counts as one record, so the same ε covers all of their rows.")
    else:
        yield Item("For one person", f"ε protects one row, but a person has up to {data.most_rows:,}.", tone="open")


def _explain_min_rows(facts: RunFacts) -> Iterator[Item]:
    """Say that the policy's threshold does not bind a query with DP, since an owner would expect it to."""
    if facts.is_query and facts.min_rows > 1:
        text = (
            f"Noise replaces this site's min_rows = {facts.min_rows}, so a noisy value can be computed from fewer"
            " people than that."
        )
        yield Item("Small groups", text)


def _warn_of_few_rows(facts: RunFacts) -> Iterator[Item]:
    """Warn if a run with DP uses fewer rows than ``min_rows``, since an owner would expect the node to refuse it."""
    data = facts.data
    if data is None or data.rows is None or data.problem:
        return
    if (data.people or data.rows) >= facts.min_rows:
        return

    size = format_count(data.people, "person", "people") if data.people else format_count(data.rows, "row")
    text = (
        f"This run uses {size} of this site, fewer than min_rows = {facts.min_rows}. The node does not refuse it for "
        "that, because noise replaces the threshold. A rejection can tell the submitter that the number is small."
    )
    yield Item("Below min_rows", text, tone="open")


def _explain_epsilon(claim: DPClaim, epsilon: float, contributor: str) -> str:
    """Restate a claim's epsilon as a bound on how much more likely an outcome can become."""
    change = _CHANGES.get((claim.unit, claim.adjacency), f"Changing one {claim.unit}").format(contributor)
    if epsilon <= MAX_STRONG_EPSILON:
        factor = _format_upper_bound(math.exp(epsilon))
        exception = f", except with probability {claim.delta:g}" if claim.delta else ""
        text = f"{change} makes no result of the run more than {factor} times as likely (e^ε){exception}."
    else:
        text = f"{change} can make an outcome e^{epsilon:.3g} times as likely."

    if claim.replace_epsilon is not None:
        text += f" For one record of a {contributor} that is known to take part, ε is {claim.replace_epsilon:.3g}."
    if claim.example_replace_epsilon is not None:
        text += (
            " For replacing the record of a person who is known to be in the data, ε is at most"
            f" {claim.example_replace_epsilon:.3g}."
        )
    return text


def _format_upper_bound(bound: float) -> str:
    """Format a bound rounded up, because one that is rounded down does not hold."""
    decimals = 2 if bound < 100 else 0
    scale = 10**decimals
    return f"{math.ceil(bound * scale) / scale:,.{decimals}f}"


def _name_aggregator(visibility: str, facts: RunFacts) -> str:
    """Return the statement's visibility as a sentence that names the aggregating machine, if there is only one."""
    if "server" not in facts.roles or "edge" in facts.roles:
        return as_sentence(visibility)

    server = facts.roles["server"]
    place = "this site" if server.here else name_machines(server)
    return as_sentence(visibility.replace("the aggregating party", f"the aggregating party ({place})", 1))


def describe_cost(budget: BudgetFacts, dataset: str) -> Section:
    """Describe what a run costs of its dataset's privacy budget, and what remains."""
    name = unmistakable(dataset)

    items = []
    if budget.cost is not None or budget.before:
        after = "" if budget.cost is None else f", and {budget.after:.3g} with this one"
        scope = f" ({budget.scope})" if budget.scope else ""
        items.append(Item("Runs with a budget", f"They compose to ε = {budget.before:.3g} so far{after}{scope}."))

    if budget.unbudgeted:
        runs = format_count(budget.unbudgeted, "earlier run")
        text = f"{runs} used {name} without a privacy budget, so no epsilon holds for all runs on this dataset."
        items.append(Item("Not counted", text))

    tone: Tone = "open" if budget.cost is None or budget.unbudgeted or budget.weakness else ""
    lead = _summarize_cost(budget, name)
    return Section(key="cost", title="Cost and remaining budget", lead=lead, items=tuple(items), tone=tone)


def _summarize_cost(budget: BudgetFacts, dataset: str) -> str:
    """Return the lead of the cost section: the run's epsilon, and what then remains of the dataset's limit."""
    if budget.cost is None:
        return (
            "This run has no privacy budget, so it is not counted. "
            f"After it, no epsilon holds for all runs on {dataset}."
        )

    sentences = [f"This run costs ε = {budget.cost:.3g}."]
    if budget.limit is None:
        sentences.append(f"The node's policy sets no limit for {dataset}.")
    else:
        remaining = max(0.0, budget.limit - budget.after)
        sentences.append(f"Of the limit of {budget.limit:g} for {dataset}, {remaining:.3g} then remains.")
    if budget.unbudgeted:
        sentences.append("Earlier runs without a budget are not counted.")
    if budget.weakness:
        sentences.append(f"For all runs on {dataset} together, {budget.weakness}.")
    return " ".join(sentences)
