"""Keeps clusters that a plan chooses from revealing one person's residual.

The residuals of a group that a model fits exactly, such as a factor's level or a stratum, add up to zero. If a cluster is
that group without one person, its sum is minus that person's residual, and even a rounded standard error shows it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.analytics.cluster_robust import sum_by_cluster
from hansa.core.disclosure.tallies import count_people
from hansa.core.tensor import Array

_MAX_UNEXPLAINED_ROWS: Final = 0.25
"""A group is fitted exactly if the regression of its indicator on the design leaves at most this sum of squares."""


def align_clusters(codes: Array, x: Array, strata: Array, persons: Array | None, min_rows: int) -> Array:
    """Return the clusters, each replaced by an exactly fitted group from which it differs by fewer than ``min_rows`` people.

    Args:
        codes, strata: each row's cluster and stratum, numbered from 0 without gaps.
        x: the site's design matrix, without an intercept.
        persons: each row's person; None if each row is one.
        min_rows: the site's minimum cell size.
    """
    stratum_sizes = np.bincount(strata)
    centred = x - (sum_by_cluster(x, strata) / stratum_sizes[:, None])[strata]
    norms = np.linalg.norm(x, axis=0)
    vectors, singular_values, _ = np.linalg.svd(centred / np.where(norms > 0, norms, 1), full_matrices=False)
    basis = vectors[:, singular_values > 1e-12]

    def project(mask: Array) -> Array:
        fitted: Array = (np.bincount(strata, mask) / stratum_sizes)[strata] + basis @ (mask @ basis)
        return fitted

    # The design can explain half of the indicator of only a few clusters, so the others need no projection.
    _, cell_of_row, cell_sizes = np.unique(codes * len(stratum_sizes) + strata, return_inverse=True, return_counts=True)
    explained = np.bincount(codes, cell_sizes[cell_of_row] / stratum_sizes[strata])
    explained = explained + (sum_by_cluster(basis, codes) ** 2).sum(axis=1)
    sizes = np.bincount(codes)

    aligned = codes.copy()
    for code in np.flatnonzero((explained > sizes / 2) & (sizes >= min_rows - 1)):
        is_member = aligned == code
        is_in_group = project(is_member) > 0.5
        is_fitted_exactly = ((is_in_group - project(is_in_group)) ** 2).sum() <= _MAX_UNEXPLAINED_ROWS
        if is_fitted_exactly and count_people(persons, is_member != is_in_group) < min_rows:
            aligned[is_member] = len(sizes) + code
            aligned[is_in_group] = code
    return aligned
