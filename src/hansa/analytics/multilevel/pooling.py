"""Inverse-variance meta-analysis of one estimate per site, with a fixed effect or with random effects.

Site i has the estimate y_i with the variance v_i. With the between-site variance tau^2, the weights are
w_i = 1 / (v_i + tau^2), the pooled estimate is m = sum w_i y_i / sum w_i, and its variance is 1 / sum w_i. A fixed effect
has tau^2 = 0, and its weights give Cochran's Q = sum w_i (y_i - m)^2. With k sites, I^2 = max(0, 1 - (k - 1) / Q).

References: DerSimonian and Laird, "Meta-analysis in clinical trials", Controlled Clinical Trials 7(3), 1986; Hartung and
Knapp, "A refined method for the meta-analysis of controlled clinical trials with binary outcome", Statistics in Medicine
20(24), 2001; Higgins, Thompson and Spiegelhalter, "A re-evaluation of random-effects meta-analysis", Journal of the Royal
Statistical Society A 172(1), 2009.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.p_values import compute_critical_t, compute_q
from hansa.core.tensor import Array

_GRID_POINTS: Final = 400
_BISECTIONS: Final = 60


class Pooled(NamedTuple):
    """A pooled estimate.

    Args:
        estimate, standard_error: its value and its usual standard error.
        weights: each site's share in it.
        hartung_knapp_margin: the half-width of the 95 % interval by Hartung and Knapp, from t with k - 1 degrees of freedom.
        prediction_margin: that of the 95 % interval for the effect at a new site, with k - 2; NaN for two sites.
    """

    estimate: float
    standard_error: float
    weights: Array
    hartung_knapp_margin: float
    prediction_margin: float


def pool(estimates: Array, variances: Array, tau2: float) -> Pooled:
    """Return the pooled estimate of at least two sites, given the between-site variance."""
    weights = 1 / (variances + tau2)
    mean = float(weights @ estimates / weights.sum())
    variance = float(1 / weights.sum())

    degrees = len(estimates) - 1
    dispersion = weights @ (estimates - mean) ** 2 / degrees
    return Pooled(
        estimate=mean,
        standard_error=math.sqrt(variance),
        weights=weights * variance,
        hartung_knapp_margin=compute_critical_t(degrees) * math.sqrt(dispersion * variance),
        prediction_margin=compute_critical_t(degrees - 1) * math.sqrt(tau2 + variance),
    )


def estimate_dersimonian_laird(estimates: Array, variances: Array) -> float:
    """Return the between-site variance by the method of moments, which equates Q with its expectation."""
    weights = 1 / variances
    excess = compute_q(estimates, variances) - (len(estimates) - 1)
    return max(float(excess / (weights.sum() - weights @ weights / weights.sum())), 0.0)


def estimate_reml(estimates: Array, variances: Array) -> float:
    """Return the between-site variance that maximizes the restricted likelihood.

    That likelihood can have several maxima, so a grid finds the highest, and bisection on the score refines it.
    """

    def compute_deviance(tau2: float) -> float:
        totals = variances + tau2
        return float(np.log(totals).sum() + np.log((1 / totals).sum())) + compute_q(estimates, totals)

    def compute_score(tau2: float) -> float:
        weights = 1 / (variances + tau2)
        residuals = estimates - np.average(estimates, weights=weights)
        return float(((weights * residuals) ** 2).sum() - weights.sum() + weights @ weights / weights.sum())

    largest = 2 * (np.ptp(estimates) ** 2 + variances.max())
    grid = np.append(0, np.geomspace(1e-3 * variances.min(), largest, _GRID_POINTS))
    best = int(np.argmin([compute_deviance(tau2) for tau2 in grid]))

    low = float(grid[max(best - 1, 0)])
    high = float(grid[min(best + 1, _GRID_POINTS)])
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if compute_score(middle) > 0:
            low = middle
        else:
            high = middle
    return low
