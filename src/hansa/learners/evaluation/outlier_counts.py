"""What the submitter learns of the people who stand out in the sites' training tables.

A site leaves such people out, or replaces their values; see :mod:`hansa.data.training_check`. They are few by
definition, so a site never sends their columns, and only adds their number to the secure sum of the metrics. An
evaluation that the server reads says only what the site did.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from hansa.core.examples import Shard
from hansa.core.plurals import format_count
from hansa.learners.evaluation.site_evaluation import OutlierHandling, SiteEvaluation


class OutlierCounts(NamedTuple):
    """One site's terms of a sum, or the sum itself.

    Args:
        people_left_out: the number of people who were left out; 0 if that is not known.
        sites_leaving_out, sites_replacing: the numbers of sites that did either.
    """

    people_left_out: int = 0
    sites_leaving_out: int = 0
    sites_replacing: int = 0


def get_handling(shard: Shard) -> OutlierHandling:
    """Return what a site did about the people who stand out."""
    if shard.people_left_out:
        return "left out"
    return "replaced" if shard.neutralized else "none"


def count_own_outliers(shard: Shard) -> OutlierCounts:
    """Return a site's terms of the secure sum."""
    handling = get_handling(shard)
    return OutlierCounts(shard.people_left_out, int(handling == "left out"), int(handling == "replaced"))


def count_reported_outliers(reports: Collection[SiteEvaluation]) -> OutlierCounts:
    """Return what follows from the evaluations that the server has read."""
    handlings = [report.outliers for report in reports]
    return OutlierCounts(sites_leaving_out=handlings.count("left out"), sites_replacing=handlings.count("replaced"))


def describe_outliers(counts: OutlierCounts, min_rows: int) -> str:
    """Return the note for the submitter, which has no count of people below ``min_rows``; empty if nobody stands out.

    >>> describe_outliers(OutlierCounts(people_left_out=1, sites_leaving_out=1), min_rows=5)
    'a few people stand out in some columns, so training left out fewer than 5 people'
    """
    changes = []
    if counts.people_left_out >= max(2, min_rows):
        changes.append(f"left out {counts.people_left_out} people at {format_count(counts.sites_leaving_out, 'site')}")
    elif counts.people_left_out > 0:
        changes.append(f"left out fewer than {max(2, min_rows)} people")
    elif counts.sites_leaving_out > 0:
        changes.append(f"left them out at {format_count(counts.sites_leaving_out, 'site')}")

    if counts.sites_replacing > 0:
        sites = format_count(counts.sites_replacing, "site")
        changes.append(f"used typical values in place of theirs at {sites}, which can bias the model in those columns")

    if not changes:
        return ""
    return f"a few people stand out in some columns, so training {', and '.join(changes)}"
