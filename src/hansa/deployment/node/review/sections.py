"""The sections of a review, in the order in which they are read, and the comparison with an earlier plan.

A *review* is what a node's owner reads before approving a run. It is built from the plan's privacy ``Statement`` and from
the ``RunFacts`` that the node adds. Names and plan text come from the submitter, so they are escaped with
``unmistakable`` before they are shown.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from difflib import unified_diff
from typing import Final

from hansa.config.checkpoints.names import is_pinned, list_pinned
from hansa.config.toml import inline
from hansa.core.escaping import unmistakable
from hansa.core.initial_model import SCHEME
from hansa.core.plurals import format_count
from hansa.deployment.guard.role_options import format_option
from hansa.deployment.guard.run_facts import RunFacts, reads_option
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.node.owner_messages import PendingRun
from hansa.deployment.node.review import findings, flows, guarantee
from hansa.deployment.node.review.data_version import describe_version
from hansa.deployment.node.review.definitions import describe_definitions
from hansa.deployment.node.review.history import describe_history
from hansa.deployment.node.review.model import Item, Section, as_sentence, escape
from hansa.deployment.node.review.sites import describe_sites
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.errors import ConfigError
from hansa.plan.role_options import find_party_options
from hansa.privacy.query_text import abbreviate_plan, format_driver_queries, format_query, format_study
from hansa.privacy.statement import Statement

UNUSED_DATA: Final = (
    "This node reads only the source that its owner has configured. It ignores the files in the plan's [data] table,"
    " but that table's modelling options, such as target, drop and missing, may apply."
)
SITE_COLUMN: Final = "@site"
"""The column that a query reads if it needs output per site."""
_ROLES: Final = {
    "guest": "guest (leads the run, and holds any labels)",
    "host": "host (holds other columns of the same records)",
}
_FLEET_ROLES: Final = {
    "gateway": "gateway (serves the devices, and adds up their masked reports)",
    "helper": "helper (removes the masks from each round's sum, and adds any noise)",
}
_OPTIONS: Final = {
    "target": "Target (label)",
    "event": "Event",
    "exposure": "Exposure",
    "weight": "Sample weight",
    "ids": "IDs, to match rows",
}


def review_run(request: PendingRun) -> list[Section]:
    """Return the review of a pending run: who asks, which data, what leaves, who sees it, the guarantee and the cost."""
    statement = request.statement
    facts = request.facts
    sections = [
        _describe_submission(request, statement, facts),
        _describe_data(request, statement, facts),
        *describe_definitions(facts.definitions, is_vertical=facts.is_vertical),
        *findings.describe_findings(facts.data),
        *describe_history(facts.budget, request.data, differs_from_model=facts.differs_from_model),
        flows.describe_outflow(statement, facts),
        flows.describe_audience(statement, facts, unmistakable(request.submitter)),
        guarantee.describe_guarantee(statement, facts),
    ]
    if facts.budget is not None:
        sections.append(guarantee.describe_cost(facts.budget, request.data))
    if facts.weaker_settings:
        sections.append(_describe_weaker_settings(facts))
    return sections


def _describe_weaker_settings(facts: RunFacts) -> Section:
    """Describe the settings of the run's policy that protect less than a new node's defaults."""
    items = tuple(
        Item(
            f"{setting.name} = {setting.value}",
            f"{as_sentence(setting.effect)} The safe default is {setting.safe_value}.",
        )
        for setting in facts.weaker_settings
    )
    lead = "This node's policy is weaker than the safe defaults. Its owner can see how to change that: hansa doctor"
    return Section("policy", "Weaker settings", lead, items, tone="open")


def _describe_submission(request: PendingRun, statement: Statement, facts: RunFacts) -> Section:
    """Describe who asks for the run, what it computes, and who has approved it so far."""
    items = list(_describe_method(statement))
    if facts.scored_weights:
        items = [item for item in items if item.label != "Builds on"]
        items += _describe_scored_models(facts)
        items += _describe_subgroups(statement)

    items += _describe_participation(facts)
    items += describe_sites(facts.other_sites)
    if facts.driver:
        items += _describe_evaluations(statement)
        items.append(_describe_coordinator(facts, unmistakable(request.submitter)))

    for approval in request.approvals:
        items.append(
            Item("Approved by", f"{approval.name} at {_format_time(approval.time)}, with the key {approval.key}")
        )
    if request.missing:
        items.append(Item("Waits for", " and ".join(request.missing)))

    lead = f"{unmistakable(request.submitter)} asks this site to take part in the run '{unmistakable(request.name)}'."
    return Section("who", "Who asks", lead, tuple(items))


def _describe_scored_models(facts: RunFacts) -> list[Item]:
    """Name each model that this site is asked to score, and say whether the site knows it."""
    only = "This site scores no other model."
    if not facts.other_weights:
        return [
            Item("Weights", f"{escape(facts.scored_weights)} (SHA-256). {only}"),
            _describe_origin(facts, facts.trained_run),
        ]

    return [
        Item("Weights", f"{escape(facts.scored_weights)} (SHA-256)"),
        _describe_origin(facts, facts.trained_run),
        Item("Compared with", f"{escape(facts.other_weights)} (SHA-256). {only}"),
        _describe_origin(facts, facts.other_trained_run),
    ]


def _describe_subgroups(statement: Statement) -> Iterator[Item]:
    """Yield the column by which an evaluation divides this site's people, if it has one."""
    column = statement.settings.get("protocol", {}).get("by")
    if column:
        text = (
            f"The results are also given for each value of '{unmistakable(str(column))}'. This site names the values that at"
            " least ten of its people have, and each subgroup has at least ten people."
        )
        yield Item("Subgroups", text)


def _describe_origin(facts: RunFacts, trained_run: str) -> Item:
    if trained_run:
        return Item("Origin", f"It is the model of run {trained_run[:6]}, which this site helped to train.")

    # `Egress.model_seen` records no model that the submitter could choose, so the site may well have trained this one.
    if facts.bundle:
        reason = (
            "This model comes with the submitter's code, which can make a training end with any weights. So even if this"
            " site helped to train it, the submitter may have chosen it."
        )
    else:
        reason = (
            "This site did not train this model, or trained it with the submitter's own starting weights or code, so the"
            " submitter may have chosen it."
        )

    text = f"{reason} A model that was made for that purpose can reveal a person's values."
    return Item("Origin", text, tone="open")


def _describe_evaluations(statement: Statement) -> Iterator[Item]:
    """Yield how often a driver may have a model evaluated, if the plan sets that apart from its rounds."""
    evaluations = statement.settings.get("protocol", {}).get("evaluations")
    if isinstance(evaluations, int):
        yield Item("Evaluations", f"at most {evaluations:,}")


def _describe_coordinator(facts: RunFacts, submitter: str) -> Item:
    """Say whose machine runs the submitter's server code."""
    server = facts.roles[DRIVER_ROLE]
    code = f"{submitter}'s server code {escape(facts.driver)}"
    if server.here:
        return Item("Coordinator", f"This node runs {code}.", tone="open")

    (machine,) = server.machines
    place = f"{submitter}'s own machine ({machine})" if is_coordinator_name(machine) else f"The node {machine}"
    return Item(
        "Coordinator",
        f"{place}, with the key {facts.coordinator_key}, runs {code}. That code can read all that the server receives,"
        " before any noise that the server adds.",
        tone="open",
    )


def _describe_method(statement: Statement) -> Iterator[Item]:
    """Yield what the run computes, and the earlier runs that it builds on."""
    query = statement.settings.get("protocol", {}).get("query")
    study = format_study(query or {})
    if study:
        yield Item("Study", points=tuple(escape(f"{name} ({text})") for name, text in study.items()))
    elif query:
        yield Item("Query", escape(format_query(query)))
    else:
        yield Item("Method", statement.method)
    for name, text in format_driver_queries(statement.settings).items():
        yield Item("Query", escape(f"{name} ({text})"))

    if statement.model:
        yield Item("Model", statement.model)
    for ancestor in statement.ancestors:
        yield Item("Builds on", ancestor.describe())


def _describe_participation(facts: RunFacts) -> Iterator[Item]:
    """Yield what this node is asked to run, for how long, and when it was asked."""
    if not facts.is_query and not facts.is_vertical:
        rounds = "no limit" if facts.rounds is None else f"at most {facts.rounds:,}"
        yield Item("Rounds", rounds)

    descriptions = _FLEET_ROLES if facts.population else _ROLES
    roles = [descriptions.get(role, role) for role, placed in facts.roles.items() if placed.here]
    yield Item("This site's role", " and ".join(roles))

    if checkpoints := list_pinned(facts.code):
        note = "Fetched after your approval, without code. The submitter chose the files and their name."
        yield Item("Pretrained models", note, tuple(f"{escape(name)}, {digest}" for name, digest in checkpoints))

    code = [reference for reference in facts.code if not is_pinned(reference)]
    if code:
        is_export = facts.population and all(reference.startswith(SCHEME) for reference in code)
        label = "Model files, which this site does not run" if is_export else "Code and files"
        yield Item(label, names=tuple(map(escape, code)))
    if facts.programs:
        yield Item("Programs", names=tuple(map(escape, facts.programs)))

    asked = _format_time(facts.asked)
    if facts.attempt > 1:
        asked += f"; attempt {facts.attempt} of a resumed run"
    yield Item("Asked", asked)


def _list_party_options(statement: Statement, facts: RunFacts) -> list[str]:
    """Return the modelling options that a vertical plan states for this node."""
    role, party = ("guest", "guest") if "guest" in facts.roles and facts.roles["guest"].here else ("host", facts.node)
    settings = statement.settings
    try:
        options = find_party_options(settings.get("data") or {}, settings.get("preparation", {}), role, party)
    except ConfigError:  # the node has refused the run for this reason
        return []
    return [format_option(option, value) for option, value in options.items()]


def _describe_data(request: PendingRun, statement: Statement, facts: RunFacts) -> Section:
    """Describe the dataset that the run reads: its source, its size, and the columns that are used."""
    title = "Which data"
    data = facts.data
    if facts.population:
        population = unmistakable(facts.population)
        return Section(
            "data", title, f"None of this node's. The data is on the devices of the population '{population}'."
        )
    if data is None:
        return Section("data", title, "None. This node only runs a role that has no data of its own.")

    items = []
    if data.description:
        items.append(Item("Description", data.description))
    items.append(Item("Source", names=(data.source,)))
    items += describe_version(data)

    if SITE_COLUMN in data.columns:
        items.append(_describe_output_per_site(facts))

    if data.columns:
        more = f"and {data.unnamed:,} more" if data.unnamed else ""
        label = "Columns of the query" if facts.is_query else "Feature columns"
        items.append(Item(label, more, names=tuple(map(escape, data.columns))))
    elif not (facts.is_query or facts.is_vertical or data.is_loading or data.problem):
        items.append(Item("Columns", "Not listed: the run can read everything in this source.", tone="open"))

    for option, columns in data.options.items():
        if option in _OPTIONS and reads_option(option, is_query=facts.is_query, is_vertical=facts.is_vertical):
            items.append(Item(_OPTIONS[option], names=(columns,)))
    preparation = [f"{key} = {inline(value)}" for key, value in statement.settings.get("preparation", {}).items()]
    if facts.is_vertical:
        preparation = _list_party_options(statement, facts)
    if preparation and (statement.model or facts.is_vertical):
        items.append(Item("Preparation", names=tuple(map(escape, preparation))))
    if data.shared and not data.problem:
        receivers = "The hub, the submitter and the other sites learn these once you approve."
        items.append(Item("Names shared", receivers, names=tuple(map(escape, data.shared))))
    if statement.settings.get("data"):
        items.append(Item("Not used", UNUSED_DATA))

    dataset = f"This node's dataset '{unmistakable(request.data)}'"
    if data.rows is not None:
        dataset += f": {format_count(data.rows, 'row')}"
    if data.people:
        dataset += " of 1 person" if data.people == 1 else f" of {data.people:,} people"
    if data.rows is not None and statement.settings.get("cohort"):
        dataset += " in the study cohort"
    return Section("data", title, f"{dataset}.", tuple(items))


def _describe_output_per_site(facts: RunFacts) -> Item:
    """Say what becomes of the results that the run would show for this site alone."""
    if facts.allows_per_site_output:
        text = "Some results show this site's share on its own, which secure aggregation does not hide."
        return Item("Output per site", text, tone="open")
    return Item("Output per site", "The submitter gets none, because the policy has per_site_output = false.")


def compare_plans(request: PendingRun) -> tuple[str, list[str]]:
    """Return a sentence on the last related accepted plan, and the lines of a unified diff against it."""
    subject = "for this population" if request.facts.population else "on this dataset"
    if not request.before:
        return f"This node has accepted no related plan {subject} before.", []

    # The policy may have accepted the earlier plan by itself, so the reader must not take it for one that was reviewed.
    earlier = f"the last one accepted {subject}"
    related = request.facts.related
    if related is not None:
        name = unmistakable(related.name)
        submitter = unmistakable(related.submitter)
        earlier = (
            f"that of '{name}' by {submitter} (run {related.run}), which this node accepted, with or without a review"
        )

    if request.before == request.plan:
        caveat = ", but the data has changed since" if request.facts.has_new_data else ""
        return f"The plan is identical to {earlier}{caveat}.", []

    changes = _keep_changes(_diff_plans(request.before, request.plan))
    lines = [line[0] + escape(line[1:]) for line in changes]  # each begins with "+", "-" or a space
    return f"The plan compared with {earlier}:", lines


def _diff_plans(old_plan: str, new_plan: str) -> list[str]:
    """Return the lines of a unified diff of two plans, without the diff's own headers."""
    old = _format_plan(old_plan).rstrip("\n").split("\n")
    new = _format_plan(new_plan).rstrip("\n").split("\n")

    # Full context, so that each changed line stands below the header of its table.
    lines = list(unified_diff(old, new, lineterm="", n=len(old) + len(new)))
    return lines[3:]  # after the lines "---", "+++" and "@@"


def _keep_changes(lines: list[str]) -> list[str]:
    """Keep the changed lines of a diff, each after the unchanged header of its table and that table's ``name``.

    Each line begins with the diff's marker: "+", "-", or a space if it is unchanged.
    """
    kept: list[str] = []
    context: list[str] = []  # the header and name of the current table, until they are shown
    for line in lines:
        is_change = line.startswith(("+", "-")) and line[1:].strip()
        if line.startswith(" ["):
            context = [line]
        elif line.startswith(" name = ") and context:
            context.append(line)
        elif is_change:
            is_added_header = line.startswith("+[")
            is_removed_header = line.startswith("-[")
            if not (is_added_header or is_removed_header):
                kept += context
            kept.append(line)

            if not is_removed_header:  # after a removed header, the new plan is still in the same table
                context = []

    return kept


def list_plan_lines(request: PendingRun) -> list[str]:
    """Return the plan's escaped lines."""
    return [escape(line) for line in _format_plan(request.plan).rstrip().split("\n")]


def _format_plan(text: str) -> str:
    return abbreviate_plan(text)


def _format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
