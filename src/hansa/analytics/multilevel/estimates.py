"""What the linear and the logistic mixed model have in common: their clusters, and their result.

A *cluster* is the rows that share a random intercept: those of a site, or some within one, such as a ward's or a person's.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.query import Answer
from hansa.core.tensor import Array

VARIANCE_COMPONENTS: Final = "variance components"
SITE_VARIANCE: Final = "site variance"
RESIDUAL_VARIANCE: Final = "residual variance"
"""The name of a mixed model's table of variances, and two of its rows."""


class Clusters(NamedTuple):
    """Clusters of consecutive rows, each with its first row and its number of rows."""

    starts: Array
    lengths: Array

    @staticmethod
    def of(sorted_codes: Array) -> Clusters:
        """Return the clusters of rows whose codes are sorted and not negative."""
        starts = np.flatnonzero(np.diff(sorted_codes, prepend=-1))
        return Clusters(starts, np.diff(starts, append=len(sorted_codes)))

    def sum(self, values: Array) -> Array:
        """Add up each cluster's rows, which are the last axis."""
        return np.add.reduceat(values, self.starts, axis=-1)

    def repeat(self, values: Array) -> Array:
        """Give each row the value of its cluster, along the last axis."""
        return np.repeat(values, self.lengths, axis=-1)


class Sample(NamedTuple):
    """The size of the pooled data.

    Args:
        weight: the sum of the rows' weights, which without weights is their number.
        clusters: the number of clusters that have rows.
        noun: what the answer and errors call one, ``"site"`` or ``"cluster"``.
    """

    weight: float
    clusters: int
    noun: str

    @property
    def mean_cluster_size(self) -> float:
        """The mean weight of a cluster."""
        return self.weight / self.clusters


class MixedFit(NamedTuple):
    """A fitted model with a random intercept. The standard error of a variance at the boundary 0 is NaN.

    Args:
        coefficients, covariance: the fixed effects.
        cluster_variance, cluster_variance_error: the variance of the random intercept, and its standard error.
        residual_variance, residual_variance_error: that of a row. In a logistic model it is pi^2 / 3, on the latent scale.
        icc_error: the standard error of the intraclass correlation.
        log_likelihood: the maximum of the marginal or the restricted log-likelihood.
    """

    coefficients: Array
    covariance: Array
    cluster_variance: float
    cluster_variance_error: float
    residual_variance: float
    residual_variance_error: float
    icc_error: float
    log_likelihood: float

    @property
    def icc(self) -> float:
        """The intraclass correlation: the fraction of the variance that lies between the clusters."""
        return self.cluster_variance / (self.cluster_variance + self.residual_variance)

    def tabulate_variances(self, noun: str) -> Answer:
        """Return the table of the variance components, with this word for a cluster."""
        sd = math.sqrt(self.cluster_variance)
        sd_error = self.cluster_variance_error / (2 * sd) if sd else math.nan
        columns = {
            "estimate": [self.cluster_variance, sd, self.residual_variance, self.icc],
            "standard_error": [self.cluster_variance_error, sd_error, self.residual_variance_error, self.icc_error],
        }
        return Answer.of([f"{noun} variance", f"{noun} sd", RESIDUAL_VARIANCE, "icc"], columns)
