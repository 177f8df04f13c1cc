"""The registry's entries as ``hansa list`` presents them. An entry is imported only for its settings or its docstring."""

from __future__ import annotations

import inspect
import re
import sys
from contextlib import redirect_stdout
from dataclasses import dataclass, fields, is_dataclass
from functools import cached_property
from typing import Any, Final, final

from hansa.config import catalog, registry, schema
from hansa.config.settings import REQUIRED, settings
from hansa.config.stability import Evidence, find_evidence
from hansa.errors import ConfigError

THIRD_PARTY: Final = "From other packages"
"""The family of entries that entry points add."""


@final
@dataclass(frozen=True)
class Details:
    """What is known of an entry only after importing it.

    Args:
        about: the first sentence of its docstring, or why it cannot be imported.
        docstring, module_docstring: the texts that a search reads.
        settings: its settings as JSON objects.
        knowledge: for an attack, what it needs to know and knows by default.
    """

    about: str
    docstring: str = ""
    module_docstring: str = ""
    settings: tuple[dict[str, Any], ...] = ()
    knowledge: str = ""


@final
@dataclass(frozen=True)
class Component:
    """One entry of the registry.

    Args:
        kind: its registry group.
        name: its name in that group.
        location: ``module:attribute``.
        family, catalog_summary: from :mod:`hansa.config.catalog`; the summary is empty for a third-party entry.
        position: its rank in a listing by family.
    """

    kind: str
    name: str
    location: str
    family: str
    catalog_summary: str
    position: int

    @property
    def package(self) -> str:
        """The top-level package that provides it."""
        return self.location.partition(":")[0].partition(".")[0]

    @property
    def evidence(self) -> Evidence | None:
        """How it was tested, or None for a third-party entry, which is neither stable nor experimental."""
        return find_evidence(self.kind, self.name)

    @property
    def summary(self) -> str:
        """One line on what it is."""
        return self.catalog_summary or self.details.about

    @cached_property
    def details(self) -> Details:
        """Import the entry. A failure is reported in its description, so that one broken package does not break the listing."""
        try:
            with redirect_stdout(sys.stderr):  # a module that prints on import would corrupt the JSON
                entry = registry.find(self.kind, self.name)
            docstring = entry.__doc__ or ""
            rows = () if self.kind == "metrics" else _describe_settings(entry)
            knowledge = _describe_knowledge(entry) if self.kind == "attacks" else ""
            return Details(first_sentence(docstring), docstring, _module_docstring(entry), rows, knowledge)
        except (Exception, SystemExit) as error:
            reason = str(error) if isinstance(error, ConfigError) else f"{type(error).__name__}: {error}"
            return Details(" ".join(f"not available: {reason}".split()))

    def to_json(self) -> dict[str, Any]:
        """Return the ``--json`` object."""
        described = {
            "name": self.name,
            "kind": self.kind,
            "family": self.family,
            "maturity": self.evidence.maturity if self.evidence else None,
            "summary": self.summary,
            "about": self.details.about,
            "from": self.package,
            "place": self.location,
            "settings": list(self.details.settings),
        }
        if self.details.knowledge:
            described["knowledge"] = self.details.knowledge
        return described


def list_components(kind: str) -> list[Component]:
    """Return the entries of a registry group in the registry's order, without importing any."""
    described = catalog.describe(kind)
    positions = {name: position for position, name in enumerate(described)}

    components = []
    for name, location in registry.names(kind).items():
        family, summary = described.get(name, (THIRD_PARTY, ""))
        position = positions.get(name, len(positions))  # Third-party entries come last.
        components.append(Component(kind, name, location, family=family, catalog_summary=summary, position=position))
    return components


def first_sentence(docstring: str) -> str:
    """Return the first sentence of a docstring, without its markup.

    >>> first_sentence("Sums ``x`` and\\n    :class:`Y`. See :func:`z`.")
    'Sums x and Y.'
    """
    paragraph = " ".join(docstring.strip().split("\n\n")[0].split())
    plain = re.sub(r":[a-z]+:`~?([^`]*)`", r"\1", paragraph).replace("``", "")
    return re.split(r"(?<=[.:])\s(?=[A-Z])", plain, maxsplit=1)[0].removesuffix(":")


def _describe_knowledge(attack_class: Any) -> str:
    from hansa.plan.attack import DESCRIBE_NEED  # a listing of other kinds must not import the attacks

    describe_need = DESCRIBE_NEED.load()
    return describe_need(attack_class)


def _module_docstring(entry: Any) -> str:
    module = inspect.getmodule(entry)
    if module is None:
        return ""
    return module.__doc__ or ""


def _describe_settings(entry: Any) -> tuple[dict[str, Any], ...]:
    """Return an entry's settings, each with its name and default."""
    rows = []
    for setting in settings(entry):
        default = None if setting.default is REQUIRED else setting.default
        rows.append(
            {
                "name": setting.name,
                "required": setting.default is REQUIRED,
                "default": _expand(default),
                "about": setting.about,
            }
        )

    return tuple(rows)


def _expand(value: Any) -> Any:
    """Return a default as plain data with its nested defaults; a component with only default settings is just its name."""
    if not is_dataclass(value) or isinstance(value, type):
        return schema.write(value)

    # A registered component is written as a table with its name and the settings that differ from their defaults.
    name = schema.type_name(type(value))
    if name is not None and list(schema.write(value)) == ["name"]:
        return name

    nested = {field.name: _expand(getattr(value, field.name)) for field in fields(value) if field.init}
    table = {"name": name} if name else {}
    return table | {key: default for key, default in nested.items() if default is not None}
