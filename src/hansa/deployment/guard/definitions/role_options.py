"""The options of a vertical plan that a node's owner approves as definitions.

Matching on a column shows its values to every party that can guess them, so a plan's ``ids`` need consent just as its
target, weights and split do. An option that the binding already has is the owner's own choice, and needs none.
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import Any

from msgspec import structs

from hansa.data.site.binding import Binding
from hansa.deployment.wire.definitions import Definition, Definitions
from hansa.deployment.wire.worker_messages import Described
from hansa.plan.preparation import list_names
from hansa.plan.role_options import find_changes, find_party_options, list_option_columns, select_definitions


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


def format_option(option: str, value: Any) -> str:
    """Return an option as an owner reads it, such as ``ids = name, born``."""
    return f"{option} = {', '.join(list_names(value))}"


def add_option_definitions(described: Described, party: str, binding: Binding | None) -> Described:
    """Return a run's description with a definition for each option of a party that needs its owner's consent."""
    own = {} if binding is None else binding.source_options
    options = select_definitions(find_changes(own, get_party_options(described, party)))
    safeguards = described.summary.safeguards
    if not options or safeguards is None:
        return described

    items = [
        Definition("option", option, format_option(option, value), tuple(list_option_columns(option, value)))
        for option, value in sorted(options.items())
    ]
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
