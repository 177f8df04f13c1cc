"""Whether a site with fewer people than its ``min_site_rows`` adds its rows to a query's sums.

In a secure sum, its few people are hidden like the few people that a large site has in a cohort, and the same rules on pooled
counts and on nearly equal sets of rows protect them. That ends where an analysis treats each site on its own. The site then
stays out of all parts of that analysis, because its share would follow from a total and the lines of the other sites.
"""

from __future__ import annotations

from collections.abc import Sequence

from hansa.analytics.query import Query
from hansa.analytics.table import SITE, Table
from hansa.core.disclosure import OutputChecker
from hansa.core.query_facts.lookup import get_query_facts


def may_join_secure_sum(checker: OutputChecker, analysis: Sequence[Query], table: Table) -> bool:
    """Return whether a small site's rules let it add its rows to the secure sums of a query, listed before its parts."""
    if checker.rules.check_implied_counts or checker.rules.scope == "site":
        return False

    header = table.without_rows()
    analysis[0].check(header)
    if SITE in header.reading.columns:
        return False
    return not any(_separates_sites(query, header) for query in analysis)


def _separates_sites(query: Query, header: Table) -> bool:
    """Return whether a query has a term for each site, which it can have without reading the site's name."""
    return query.separates_sites or any(map(header.is_site, get_query_facts(query).analysed_columns))
