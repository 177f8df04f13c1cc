"""The section of a review that shows a plan's cohort and variables, and what they do to the site's rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from hansa.config.checkpoints.names import split_digest
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.deployment.guard.run_facts import DefinitionFacts
from hansa.deployment.node.review.model import Item, Section, escape
from hansa.deployment.wire.definitions import NOT_APPLIED, Definition, DefinitionFindings

_MAX_PROBLEM_CHARS: Final = 2000
_TARGET_OF_ONE_SITE: Final = (
    "if only this site has values of a target, no sum hides what that output learns from its rows"
)
_MEMBERSHIP: Final = (
    "For each ID that it also holds, another party learns whether the person is in this site's table and meets the"
    " criteria that this site applies. With an earlier match, or a second cohort, that reveals a criterion's value for"
    " every shared person, however large the cohort is."
)


def describe_definitions(facts: DefinitionFacts | None, *, is_vertical: bool = False) -> list[Section]:
    """Return the section on a plan's definitions; nothing if it has none."""
    if facts is None:
        return []

    definitions = facts.definitions
    items = list(_describe_items(definitions.items, facts.findings))
    if is_vertical and _may_apply_criterion(facts):
        items.append(Item("What the match reveals", _MEMBERSHIP, tone="open"))
    if definitions.target:
        items.append(Item("Target", names=(escape(definitions.target),)))
    if definitions.targets:
        items.append(Item("Targets", names=tuple(map(escape, definitions.targets)), points=(_TARGET_OF_ONE_SITE,)))
    if definitions.features:
        items.append(Item("Features", names=tuple(map(escape, definitions.features))))
    for column, backbone in definitions.embeddings.items():
        name, _ = split_digest(backbone)
        text = f"After your approval, {escape(name)} turns its images or texts into features on this machine."
        items.append(Item(f"Embedding of {escape(column)}", text))
    if definitions.optional_columns:
        items.append(Item("Optional columns", describe_optional_columns(definitions.optional_columns)))

    if facts.findings and facts.findings.problems:
        points = tuple(printable(problem, _MAX_PROBLEM_CHARS) for problem in facts.findings.problems)
        items.append(Item("Problems with values", points=points, tone="open"))

    if facts.is_approved:
        lead = "These definitions are approved for this dataset."
    else:
        lead = (
            "The plan chooses its own rows or columns. Read each definition, because a definition can single out a"
            " patient."
        )
    items.append(Item("Digest", names=(definitions.digest[:12],)))

    needs_attention = not facts.is_approved
    return [
        Section("definitions", "Study cohort and variables", lead, tuple(items), tone="open" if needs_attention else "")
    ]


def _may_apply_criterion(facts: DefinitionFacts) -> bool:
    """Return whether this site applies a criterion, or has yet to read its data to know."""
    criteria = [index for index, item in enumerate(facts.definitions.items) if item.kind == "criterion"]
    return any(facts.findings is None or facts.findings.rows[index] != NOT_APPLIED for index in criteria)


def describe_optional_columns(names: Sequence[str]) -> str:
    """Return what an owner accepts by approving a plan with optional columns."""
    return (
        f"{', '.join(map(escape, names))}. A result that needs one covers only the sites that have it. Its difference from"
        " another result can show a single site's totals, above all if that site alone lacks the column. A trained model"
        " can show the mean of a feature that only one site has."
    )


def _describe_selection(rows: int, cohort_rows: int) -> str:
    if rows == NOT_APPLIED:
        return "depends on a model of the study, so its rows cannot be counted or compared with earlier queries"
    return f"restricts an analysis to {rows:,} of {format_count(cohort_rows, 'row')}"


def _describe_items(items: tuple[Definition, ...], findings: DefinitionFindings | None) -> Iterator[Item]:
    """Yield each criterion and variable with the columns that it reads and, once the data is read, its rows."""
    remaining = findings.rows_read if findings else 0
    for index, item in enumerate(items):
        points = [f"reads {', '.join(map(escape, item.columns)) or 'no column'}"]
        if findings is not None and item.kind in ("criterion", "variable") and findings.rows[index] == NOT_APPLIED:
            points.append("not applied at this site, which does not offer these columns")
        elif findings is not None and item.kind == "criterion":
            points.append(f"keeps {findings.rows[index]:,} of {format_count(remaining, 'row')}")
            remaining = findings.rows[index]
        elif findings is not None and item.kind == "variable":
            points.append(f"has a value in {findings.rows[index]:,} of {format_count(remaining, 'row')}")
        elif findings is not None and item.kind == "selection":
            points.append(_describe_selection(findings.rows[index], remaining))
        elif (item.kind, item.name) == ("option", "ids"):
            points.append(
                "a party that holds or guesses a row's values in these columns learns that this table has them"
            )

        label = f"{item.kind.capitalize()} '{escape(item.name)}'"
        yield Item(label, names=(escape(item.text),), points=tuple(points))
