"""A node's own datasets and policy, on its Data page. They come from ``node.toml``, so the node need not be running."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from markupsafe import Markup

from hansa.config import schema
from hansa.config.connection_strings import redact
from hansa.config.docstrings import parse_descriptions
from hansa.config.toml import inline
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy.profiles import describe_promise
from hansa.deployment.guard.policy.table import Policy, is_listed, list_declarations
from hansa.deployment.machine.settings import NodeSettings
from hansa.presentation.templating import render


def render_settings(settings: NodeSettings) -> Markup:
    """Render a node's datasets, the settings that its owner has chosen, its rules, and folded all other settings."""
    defaults = set(_list_settings(Policy()))
    rows = list(_list_settings(settings.policy))
    chosen = [row for row in rows if row not in defaults or row[0] in ("approval", "min_rows")]

    rules = [schema.write(rule) for rule in settings.policy.rules]
    return render(
        "console/operations/own_settings.html",
        datasets={name: _describe_dataset(settings, name) for name in settings.data},
        chosen=chosen,
        others=[row for row in rows if row not in chosen],
        rules=[inline(rule) for rule in rules],
    )


def _describe_dataset(settings: NodeSettings, name: str) -> list[tuple[str, str]]:
    """Return labelled facts about a dataset. Its options are left out, because they may hold credentials."""
    binding = settings.data[name]
    facts = [
        ("Description", binding.description),
        ("Source", redact(binding.source)),
        ("Version", binding.version),
        ("Person column", binding.person),
        *((f"Linked table {table}", redact(linked.source)) for table, linked in binding.linked.items()),
        ("In the catalogue", "yes" if binding.publish else "no"),
    ]

    grants = [grant for grant in settings.policy.variants if grant.submitters and is_listed(name, grant.data)]
    for grant in grants:
        # A submitter with a rule for the dataset never gets the terms of [policy] itself.
        submitters = [each for each in grant.submitters if grant in settings.policy.list_grants(name, each)]
        if submitters:
            who = ", ".join("any submitter" if each == "*" else each for each in submitters)
            promise = describe_promise(grant, name, has_person=bool(binding.source_options.get("person")))
            facts.append((f"Open to {who}", f"Approval is {grant.approval}. {promise}"))
    if not grants:
        facts.append(("Open to", "nobody"))

    return [(label, text) for label, text in facts if text]


def _list_settings(policy: Policy) -> Iterator[tuple[str, str, str]]:
    """Yield the name, the value as TOML and the meaning of each setting."""
    values: Mapping[str, Any] = schema.write(policy, True)
    for name in list_declarations(Policy):
        yield name, inline(values[name]), parse_descriptions(Policy)[name]
    for name in list_declarations(DisclosureRules):
        yield f"disclosure.{name}", inline(values["disclosure"][name]), parse_descriptions(DisclosureRules)[name]
