"""The clusters of a query with the setting ``cluster``: how a party finds and counts them, and what the answer says of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics import cluster_robust
from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.analytics.inference.cluster_checks import align_clusters
from hansa.analytics.query import CHECKS_INFERENCE, REPEATED_PEOPLE, Sums, get_min_rows
from hansa.analytics.table import Table
from hansa.core.tensor import Array

COUNTS: Final = "cluster counts"
"""The sum of the parties' :class:`ClusterCounts`."""
ALIGNED_CLUSTERS: Final = (
    "A cluster differed from a site, stratum or level by fewer than min_rows people, whose outcomes a standard error could"
    " show. That group takes the cluster's place."
)
_SIZE_UNIT: Final = 1024
"""The unit of the clusters' numbers of rows, which keeps their squares within a secure sum's range."""
_MIN_EFFECTIVE_CLUSTERS: Final = 30


class ClusterCounts(NamedTuple):
    """What a party tells of its clusters. In the sum over the parties, each flag counts those that set it.

    Args:
        clusters: their number.
        is_chosen: whether they come from a column other than the person's.
        splits_people: whether a person has rows in several.
        is_aligned: whether :func:`~.cluster_checks.align_clusters` has moved a row.
        with_several_rows: the number of clusters that have more than one row.
        sizes, squared_sizes: the sums of their numbers of rows in ``_SIZE_UNIT``, and of the squares of those.
    """

    clusters: int
    is_chosen: bool
    splits_people: bool
    is_aligned: bool
    with_several_rows: int
    sizes: float
    squared_sizes: float


def get_protected_size(table: Table) -> int:
    """Return the fewest people whom a party lets a plan's clusters single out."""
    checker = table.checker
    return checker.min_rows if checker is not None and checker.check_inference else 1


def find_clusters(
    table: Table, cluster: str | None, mask: Array, read_design: Callable[[], tuple[Array, Array]]
) -> tuple[Array, ClusterCounts]:
    """Return the cluster of each row in ``mask``, numbered from 0 without gaps, and their counts.

    ``read_design`` returns the covariates and the strata of those rows.
    """
    persons = None if table.persons is None else table.persons[mask]
    values = cluster_robust.read_clusters(table, cluster)
    original_codes = renumber(np.flatnonzero(mask) if values is None else values[mask])

    codes = original_codes
    min_rows = get_protected_size(table)
    is_chosen = cluster is not None and not table.is_person(cluster)
    if is_chosen and min_rows > 1 and mask.any():
        x, strata = read_design()
        codes = renumber(align_clusters(original_codes, x, renumber(strata), persons, min_rows))

    splits_people = False
    if is_chosen and persons is not None:
        _, first_rows, person_of_row = np.unique(persons, return_index=True, return_inverse=True)
        splits_people = bool((codes != codes[first_rows][person_of_row]).any())

    sizes = np.bincount(codes)
    return codes, ClusterCounts(
        clusters=len(sizes),
        is_chosen=is_chosen,
        splits_people=splits_people,
        is_aligned=not np.array_equal(codes, original_codes),
        with_several_rows=int((sizes > 1).sum()),
        sizes=len(codes) / _SIZE_UNIT,
        squared_sizes=float(sizes @ sizes) / _SIZE_UNIT**2,
    )


def read_cluster_counts(total: Sums) -> ClusterCounts:
    """Return the pooled counts."""
    counts = total[COUNTS]
    return ClusterCounts._make([*np.rint(counts[:-2]).tolist(), *counts[-2:].tolist()])


def needs_rounding(total: Sums) -> bool:
    """Return whether exact clustered variances could single out a few people, at sites that guard against that."""
    min_rows = get_min_rows(total)
    if COUNTS not in total or CHECKS_INFERENCE not in total or min_rows <= 1:
        return False

    # If only a few people have several rows, the difference from the unclustered variance describes them too.
    counts = read_cluster_counts(total)
    return bool(counts.is_chosen) or 0 < counts.with_several_rows < min_rows


def describe_clusters(cluster: str | None, total: Sums, parameters: int) -> list[str]:
    """Return the remarks of an answer with this many clustered parameters."""
    counts = read_cluster_counts(total)
    remarks = []
    effective_clusters = counts.sizes**2 / counts.squared_sizes  # by Kish's formula
    if effective_clusters < min(_MIN_EFFECTIVE_CLUSTERS, counts.clusters / 2):
        remarks.append("A few clusters hold many of the rows, so the standard errors can be too small.")

    if cluster is None:
        return [*remarks, *cluster_robust.describe_person_clusters(counts.clusters, parameters=parameters)]

    remarks.append(
        f"Standard errors are clustered by {cluster} (sandwich, HC0). Equal values at two sites are two clusters."
    )
    if counts.is_aligned:
        remarks.append(ALIGNED_CLUSTERS)
    if counts.splits_people:
        remarks.append(
            f"{SEVERAL_ROWS}, and some are in more than one cluster, where their rows are treated as independent. To"
            " cluster by person, remove cluster."
        )
    elif REPEATED_PEOPLE in total:
        remarks.append(f"{SEVERAL_ROWS}, and each person is in one cluster, which accounts for that.")
    return [*remarks, *cluster_robust.describe_few_clusters(counts.clusters, parameters)]


def renumber(values: Array) -> Array:
    """Return the rank of each value among the distinct ones."""
    _, codes = np.unique(values, return_inverse=True)
    return codes
