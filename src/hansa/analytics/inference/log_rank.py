"""The log-rank test of equal hazards in several groups, plain or stratified.

With d events at a time, of whose n rows at risk the groups hold the shares p, and sums over all times and strata:

    excess       U = observed events per group - sum d p
    covariance   V = sum d (n - d) / (n - 1) (diag(p) - p p^T)

U^T V^- U is chi-squared under equal hazards. This V takes the weights for numbers of rows. With sampling weights it is
replaced by the sum of the outer products of the rows' weighted contributions to U, which gives the robust score test of
a Cox model with the groups as covariates and Breslow's method for ties. With clusters, the contributions are first added
up by cluster. A competing event ends a row's time at risk, so the test compares the cause-specific hazards.

References: Mantel, "Evaluation of survival data and two new rank order statistics", Cancer Chemotherapy Reports 50,
1966; Lin and Wei, "The Robust Inference for the Cox Proportional Hazards Model", Journal of the American Statistical
Association 84, 1989.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.cluster_robust import sum_by_cluster
from hansa.analytics.inference import partial_likelihood, risk_sets
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.kaplan_meier import LifeTable, divide_or_zero
from hansa.analytics.p_values import run_chi_squared_test
from hansa.core.tensor import Array

_NEGLIGIBLE_VARIANCE: Final = 1e-10
"""An eigenvalue of the covariance is rounding error if it is below this, or below this share of the largest."""


class Scores(NamedTuple):
    """Each group's observed minus expected events, and their covariance. Both add up over strata."""

    excess: Array
    covariance: Array


def score_life_table(table: LifeTable) -> Scores:
    """Return the scores of a table whose first axis is the stratum. The events after its last time count as censored."""
    by_stratum = [
        _score(died.sum(axis=1), died.sum(axis=0), at_risk)
        for died, at_risk in zip(table.died[..., :-1], table.at_risk[..., :-1], strict=True)
    ]
    return Scores(*(np.sum(terms, axis=0) for terms in zip(*by_stratum, strict=True)))


def score_local_strata(rows: FollowUp, indicators: Array, clusters: Array | None) -> Scores:
    """Return the scores of the strata within one party, at its exact times.

    Args:
        rows: the party's rows.
        indicators: 1 for each row's group and 0 for the others, shape (rows, groups).
        clusters: each row's cluster for the robust covariance; None for the hypergeometric one.
    """
    n_groups = indicators.shape[1]
    if not rows.died.any():
        return Scores(np.zeros(n_groups), np.zeros((n_groups, n_groups)))

    # At coefficients of zero, the sums of a Cox model over the risk sets are the groups' rows at risk.
    no_effect = np.zeros(n_groups)
    axis = risk_sets.find_local_axis(rows)
    rows_at_risk = partial_likelihood.select_rows_at_risk(indicators, rows, axis)
    sets = partial_likelihood.sum_local_risk_sets(rows_at_risk, no_effect, axis, event_counts=None)

    scores = _score(sets.tied[:, 1:].sum(axis=0), sets.weight, sets.at_risk[:, 1:].T)
    if clusters is None:
        return scores

    hazards = partial_likelihood.tabulate_hazards(sets, n_groups)
    residuals = partial_likelihood.compute_scores(rows_at_risk, no_effect, hazards)
    by_cluster = sum_by_cluster(residuals, clusters[risk_sets.find_spans(axis, rows).is_at_risk])
    return Scores(scores.excess, by_cluster.T @ by_cluster)


def _score(observed: Array, died: Array, at_risk: Array) -> Scores:
    """Return the scores from each group's events, each time's events, and the rows at risk per group and time."""
    n = at_risk.sum(axis=0)
    shares = divide_or_zero(at_risk, n)

    # Under equal hazards, the d events among n rows at risk fall on the groups hypergeometrically.
    variance = died * np.divide(n - died, n - 1, out=np.ones_like(n), where=n > 1)
    covariance = np.diag(shares @ variance) - (shares * variance) @ shares.T
    return Scores(observed - shares @ died, covariance)


def run_test(scores: Scores) -> dict[str, float]:
    """Return the statistic, the degrees of freedom and the p-value; NaN if no two groups are at risk at an event."""
    # The excesses sum to zero, so the first group is left out. Any group that is never compared costs a further degree.
    variances, directions = np.linalg.eigh(scores.covariance[1:, 1:])
    is_informative = variances > _NEGLIGIBLE_VARIANCE * max(variances[-1], 1.0)
    if not is_informative.any():
        return dict.fromkeys(run_chi_squared_test(0.0, 1), np.nan)

    components = scores.excess[1:] @ directions[:, is_informative]
    statistic = float((components**2 / variances[is_informative]).sum())
    return run_chi_squared_test(statistic, int(is_informative.sum()))
