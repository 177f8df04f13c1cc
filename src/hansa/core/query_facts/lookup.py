"""The one way to read a query's facts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from hansa.core.introspection import find_declaration, is_built_in
from hansa.core.query_facts.record import QueryFacts
from hansa.core.services import Service

ADAPT_QUERY: Final[Service[Callable[[object], QueryFacts]]] = Service("hansa._compat.facts.queries")
"""Infers the facts of a query that declares none."""


def get_query_facts(query: object) -> QueryFacts:
    """Return what a query declares. For a plugin that declares nothing, the facts follow from the names of its settings."""
    declared = find_declaration(query, "facts", QueryFacts) if is_built_in(query) else None
    return declared or ADAPT_QUERY.load()(query)
