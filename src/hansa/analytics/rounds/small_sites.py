"""Whether a site with fewer people than its ``min_site_rows`` adds its rows to a query's sums.

In a secure sum, its few people are hidden like the few people that a large site has in a cohort, and the same rules on pooled
counts and on nearly equal sets of rows protect them. That ends where an analysis treats each site on its own. The site then
stays out of all parts of that analysis, because its share would follow from a total and the lines of the other sites. It
only adds to the count of the people who are left out; see :mod:`hansa.analytics.disclosure.absent_people`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from hansa.analytics.query import Query
from hansa.analytics.table import SITE, SITE_ALIAS, Table
from hansa.core.disclosure import OutputChecker
from hansa.core.query_facts.lookup import get_query_facts


def trusts_secure_sum(checker: OutputChecker) -> bool:
    """Return whether a small site's rules let it add anything to a secure sum."""
    return not checker.rules.check_implied_counts and checker.rules.scope != "site"


def may_join_secure_sum(checker: OutputChecker, analysis: Sequence[Query], table: Table) -> bool:
    """Return whether a small site's rules let it add its rows to the secure sums of a query, listed before its parts."""
    if not trusts_secure_sum(checker):
        return False

    analysis = list(map(_remove_site_blocks, analysis))
    header = table.without_rows()
    analysis[0].check(header)
    if SITE in header.reading.columns:
        return False
    return not any(_separates_sites(query, header) for query in analysis)


def _remove_site_blocks(query: Query) -> Query:
    """Return a query without its strata and clusters by site, whose terms all sites add into the same sums."""
    record: Any = query
    if not dataclasses.is_dataclass(type(record)):
        return query

    block_settings = get_query_facts(query).block_settings
    changes: dict[str, Any] = {}
    for setting in dataclasses.fields(record):
        value = getattr(query, setting.name)
        if isinstance(value, Query):
            inner_query = _remove_site_blocks(value)
            if inner_query is not value:
                changes[setting.name] = inner_query
        elif setting.name in block_settings:
            columns = value if isinstance(value, tuple) else (value,)
            if SITE in columns or SITE_ALIAS in columns:
                changes[setting.name] = setting.default

    without_blocks: Query = dataclasses.replace(record, **changes) if changes else query
    return without_blocks


def _separates_sites(query: Query, header: Table) -> bool:
    """Return whether a query has a term for each site, which it can have without reading the site's name."""
    return query.separates_sites or any(map(header.is_site, get_query_facts(query).analysed_columns))
