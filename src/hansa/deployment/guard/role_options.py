"""Finds the options of a vertical plan that need the approval of a node's owner, and lists them as definitions.

Matching on a column shows its values to every party that can guess them, so a plan's ``ids`` need consent just as its
target, weights and split do. An option that the binding already has is the owner's own choice, and needs none.
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import Any

from msgspec import structs

from hansa.core.table.spelling import fold
from hansa.data.site.binding import Binding
from hansa.data.site.plan_source import is_same
from hansa.deployment.wire.definitions import Definition, Definitions
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError
from hansa.plan.preparation import list_names
from hansa.plan.role_options import (
    find_changes,
    find_party_options,
    find_unapplied_options,
    list_option_columns,
    select_definitions,
)
from hansa.plan.stated_source import get_loader_name


def get_party_options(described: Described, party: str) -> dict[str, Any]:
    """Return the modelling options that a vertical run states for one of its parties; none for another kind of run.

    Raises:
        ConfigError: the plan leaves open which of a role's sources is this party's.
    """
    if described.statement is None or party not in described.cast:
        return {}

    settings = described.statement.settings
    data = settings.get("data") or {}
    if "guest" not in described.roles and not data.get("roles"):
        return {}
    return find_party_options(data, settings.get("preparation", {}), described.cast[party], party)


def require_matching_binding(described: Described, party: str, binding: Binding) -> None:
    """Check that the owner's binding agrees with the plan on the options that only a binding can set.

    Raises:
        ConfigError: it lacks one. The submitter receives the message, so it quotes none of the binding's values.
    """
    if described.statement is None or party not in described.cast:
        return

    own = binding.source_options
    data = described.statement.settings.get("data") or {}
    differences = []
    for source, options in find_unapplied_options(data, described.cast[party], party):
        # The arguments of the code that makes the submitter's sample mean nothing to another source.
        is_sample_code = get_loader_name(source) not in ("", get_loader_name(binding.parsed_source))
        differing = [option for option, value in options.items() if not is_same(option, value, own.get(option))]
        differences.append([] if is_sample_code else differing)

    if differences and all(differences):
        raise ConfigError(
            f"the option {differences[0][0]} in [data.roles] would not take effect, because only a binding can set it;"
            " remove it from the plan, or ask the node's owner to set the same in the binding"
        )


def format_option(option: str, value: Any) -> str:
    """Return an option as an owner reads it, such as ``ids = name, born``."""
    return f"{option} = {', '.join(list_names(value))}"


def add_option_definitions(described: Described, party: str, binding: Binding | None) -> Described:
    """Return a run's description with a definition for each option of a party that needs its owner's consent."""
    own = {} if binding is None else binding.source_options
    stated = get_party_options(described, party)
    options = select_definitions(find_changes(own, stated))
    if own.get("ids"):  # the run then matches on the owner's columns, or not at all
        options.pop("ids", None)

    # The guest sees what a host adds to each row's score. With few columns left, that gives their values away.
    hidden = set(map(fold, list_names(own.get("drop", ()))))
    dropped = [name for name in list_names(stated.get("drop", ())) if fold(name) not in hidden]
    if dropped and described.cast[party] != "guest":
        options["drop"] = dropped

    if not options:
        return described

    items = [
        Definition("option", option, format_option(option, value), tuple(list_option_columns(option, value)))
        for option, value in sorted(options.items())
    ]
    safeguards = described.summary.safeguards
    earlier = safeguards.definitions or Definitions(digest="", items=(), encoded="{}")
    canonical = json.dumps(["hansa.role-options/1", earlier.digest, *(item.text for item in items)])
    columns = [*earlier.columns, *(column for item in items for column in item.columns)]
    definitions = structs.replace(
        earlier,
        digest=sha256(canonical.encode()).hexdigest(),
        items=(*earlier.items, *items),
        columns=tuple(dict.fromkeys(columns)),
    )

    summary = structs.replace(described.summary, safeguards=structs.replace(safeguards, definitions=definitions))
    return structs.replace(described, summary=summary)
