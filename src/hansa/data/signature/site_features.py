"""Features that name a site, and so would show its share of every sum despite secure aggregation.

A column names a site if it is constant there, and no other site holds that value. One site cannot tell that from an
ordinary constant, such as the sex at a women's hospital, so whoever merges the sites' schemas decides.
"""

from __future__ import annotations

from collections.abc import Mapping

from hansa.core.table.run_schema import RunSchema
from hansa.data.readers.detection.categories import parse_boolean
from hansa.data.signature.vocabularies import list_unknown, make_vocabulary


def find_site_features(sites: Mapping[str, RunSchema]) -> dict[str, str]:
    """Return, for each site that forbids output per site and that a feature names, why it cannot take part."""
    reasons = {}
    for site, schema in sites.items():
        if not schema.constants or not schema.constants.is_guarded:
            continue

        others = [
            other for name, other in sites.items() if name != site and other.names.identity == schema.names.identity
        ]
        columns = [
            repr(name[:60]) if name else f"feature column {number}"
            for number, (name, rank) in enumerate(zip(schema.names.names, schema.names.ranks, strict=True), start=1)
            if schema.constants.values[rank]
            and not any(_may_hold(other, rank, schema.constants.values[rank]) for other in others)
        ]
        if others and columns:
            reasons[site] = (
                f"per_site_output is not true, and {', '.join(columns[:5])} would name the site by a constant that no"
                " other site has; drop that in the plan's [preparation]"
            )
    return reasons


def _may_hold(schema: RunSchema, rank: int, value: str) -> bool:
    """Return whether a site may have a value in the column of this rank, for all that its schema says."""
    if schema.constants and schema.constants.values[rank]:
        return not list_unknown(make_vocabulary([schema.constants.values[rank]]), [value])

    column = schema.columns[schema.names.ranks.index(rank)]
    if column.is_absent:
        return False
    if column.levels is not None:
        return not column.levels.is_complete or not list_unknown(column.levels, [value])
    return not column.is_binary or parse_boolean(value) is not None
