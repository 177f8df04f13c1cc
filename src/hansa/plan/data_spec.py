"""The ``[data]`` table of a plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, final

from hansa.config import schema
from hansa.config.source_strings import Source, list_linked_sources
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class DataSpec:
    """The dataset of a simulation, and its partition among the parties.

    Args:
        source: ``"scheme:rest"``; ``hansa list sources`` lists the schemes. Empty if ``roles`` is set.
        partition: a registered partitioner, which assigns the rows to parties.
        parties: the number of parties; None for a natural partition.
        test: the fraction of each party's rows held out for testing.
        seed: the seed of the partition.
        options: additional settings of the source.
        roles: if several roles own data, each role's source: one string, or one per party of the role.
        folder: the plan file's folder, which is searched for relative paths before the working directory.
        sites: in place of a partition, each party's own options for the source, by name. The option ``path`` is the
            location of a source that is written without one, such as ``"folder:"``.
    """

    source: str = ""
    partition: Any = None
    parties: int | None = None
    test: float = 0.2
    seed: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    roles: Mapping[str, str | Mapping[str, str]] = field(default_factory=dict)
    folder: Path | None = field(default=None, compare=False, metadata={schema.ASIDE: True})
    sites: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, kw_only=True)

    def __post_init__(self) -> None:
        linked_has_password = any(source.has_password for source in list_linked_sources(self.options))
        if linked_has_password or _has_password([self.source, self.roles, self.sites]):
            raise ConfigError(
                "a plan is stored and shared, so it cannot hold a password; use sql:env:NAME or sql:file:PATH"
            )

    @property
    def population(self) -> int | None:
        """The number of parties, if the table states it."""
        return len(self.sites) or self.parties

    @property
    def parsed_source(self) -> Source:
        """The scheme, the location and the query of ``source``."""
        return Source.parse(self.source)


def parse_role_sources(role: str, sources: str | Mapping[str, str]) -> dict[str, Source]:
    """Return an entry of ``[data.roles]`` by party. A role with a single source has one party, which bears its name."""
    texts = {role: sources} if isinstance(sources, str) else sources
    return {party: Source.parse(text) for party, text in texts.items()}


def _has_password(value: object) -> bool:
    """Return whether a source, or any string in nested lists and mappings, is a connection string with a password."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list):
        return any(_has_password(item) for item in value)
    return Source.parse(str(value)).has_password
