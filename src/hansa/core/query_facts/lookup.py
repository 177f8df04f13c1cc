"""The one way to read a query's facts."""

from __future__ import annotations

from hansa._compat.facts.queries import adapt_query
from hansa.core.introspection import find_declaration, is_built_in
from hansa.core.query_facts.record import QueryFacts


def get_query_facts(query: object) -> QueryFacts:
    """Return what a query declares. For a plugin that declares nothing, the facts follow from the names of its settings."""
    declared = find_declaration(query, "facts", QueryFacts) if is_built_in(query) else None
    return declared or adapt_query(query)
