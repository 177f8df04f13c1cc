"""Hands the connection string of a ``sql:env:NAME`` source to the one worker that loads that source.

A worker's environment is inherited by every script that it launches, and is the same for all data sets. So the machine
reads the variable itself, and sends its value over the worker's pipe with the binding.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from hansa.config.source_strings import Source, list_linked_sources
from hansa.config.source_variables import list_variables

CONNECTIONS: Final = "@connections"
"""The entry of a serialized binding that holds its connection strings, by variable."""


def add_connections(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a serialized binding with the values of the variables that its own sources name."""
    connections = {name: os.environ[name] for name in list_variables(list_sources(table)) if name in os.environ}
    return {**table, CONNECTIONS: connections} if connections else dict(table)


def list_sources(table: Mapping[str, Any]) -> list[Source]:
    """Return the sources of a serialized binding."""
    own = [Source.parse(table[key]) for key in ("source", "train", "public") if isinstance(table.get(key), str)]
    return own + list_linked_sources(table.get("options"))
