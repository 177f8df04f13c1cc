"""The policy's lines in a new ``node.toml``."""

from __future__ import annotations

from dataclasses import is_dataclass

from hansa.config.toml import inline
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy.table import Policy, list_declarations


def format_settings(defaults: Policy | DisclosureRules) -> str:
    """Return a TOML line for each setting of a table, with its default and its comment."""
    declarations = list_declarations(type(defaults))

    lines = []
    for name, declared in sorted(declarations.items(), key=lambda entry: entry[1].topic):
        if declared.example:  # such a line is long, so its comment stands above it
            if declared.comment:
                lines.append(f"# {declared.comment}")
            lines.append(f"{name} = {inline(declared.example)} # for example")
        else:
            assignment = f"{name} = {_format_default(getattr(defaults, name))}"
            lines.append(f"{assignment:<34} # {declared.comment}")
    return "\n".join(lines)


def _format_default(value: object) -> str:
    """Return a default as an owner would write it: an untouched table as ``{}``, and 1e-05 as 1e-5."""
    if is_dataclass(value):
        return "{}"
    return inline(value).replace("e-0", "e-") if isinstance(value, float) else inline(value)
