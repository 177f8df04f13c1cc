"""The environment variables from which ``sql:env:NAME`` sources take their connection strings."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from hansa.config.source_strings import Source

_provided_variables: dict[str, str] = {}


def list_variables(sources: Iterable[Source]) -> list[str]:
    """Return the environment variables that ``sql:env:NAME`` sources read."""
    locations = [source.location for source in sources if source.scheme == "sql"]
    return [location.removeprefix("env:") for location in locations if location.startswith("env:")]


def provide_variables(values: Mapping[str, str]) -> None:
    """Give ``sql:env:NAME`` sources these values in place of any earlier ones. No child process inherits them."""
    _provided_variables.clear()
    _provided_variables.update(values)


def read_variable(name: str) -> str:
    """Return the value for a ``sql:env:NAME`` source: the provided one, or else the environment's; empty for neither."""
    return _provided_variables.get(name) or os.environ.get(name, "")
