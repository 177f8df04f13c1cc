"""The linear model with a random intercept per cluster, by REML or maximum likelihood (ML).

The model is y = X b + u + e, with u ~ N(0, g s^2) for each cluster and e ~ N(0, s^2) for each row. Let Z = [X y], and let cluster
i have n_i rows with the mean z_i. For the variance ratio g, generalized least squares (GLS) needs only

    M(g) = sum_i (Z_i - z_i)^T (Z_i - z_i)  +  sum_i n_i / (1 + g n_i) z_i z_i^T,       L(g) = sum_i log(1 + g n_i)

and each site adds its own clusters' terms. With b and s^2 profiled out, the deviance is, up to a constant,

    D(g) = d log r + L(g)  [+ log det M_XX for REML],        r = det M / det M_XX,

where r is the residual sum of squares, and d is the number of rows, less that of the coefficients for REML.

The search runs over t = log(1 + g n), with the mean cluster size n, which is linear in g near the boundary g = 0 and
logarithmic far from it. The first round evaluates D on a grid of t, because it can have two minima. Later rounds take
Newton steps within the best bracket. The public state holds ``at``, the values of t to evaluate, the ``bracket``, and the
number of ``steps``. The paper sends each site's cross-products to the server instead.

Reference: Luo et al., "DLMM as a lossless one-shot algorithm for collaborative multi-site distributed linear mixed
models", Nature Communications 13, 2022.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.inference import newton
from hansa.analytics.multilevel.estimates import Clusters, MixedFit, Sample
from hansa.analytics.query import State, Sums
from hansa.core.tensor import Array
from hansa.errors import RunError

MAX_STEPS: Final = 40
_GRID: Final = np.array([0, 0.5, 1, 2, 3, 4, 5, 6, 8, 10, 13])
_LARGEST: Final = 30.0
"""The largest t. Beyond it, the residual variance is rounding error beside that of the clusters."""
_TOLERANCE: Final = 1e-8
_NEGLIGIBLE: Final = 1e-12
"""A sum of squares of standardized values counts as zero below this fraction of the number of rows."""


class _Curve(NamedTuple):
    """A function of the variance ratio at one point, with its first two derivatives."""

    value: float
    slope: float
    curvature: float


def start() -> State:
    """Return the public state of the first round."""
    return {"at": _GRID, "steps": np.array(0)}


def list_shapes(state: State, coefficients: int) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of a round's sums, for this many coefficients."""
    matrix = (coefficients + 1, coefficients + 1)
    terms = len(_GRID) if _is_grid_round(state) else 3
    return {"within": matrix, "between": (terms, *matrix), "log determinant": (terms,)}


def compute_sums(x: Array, y: Array, weights: Array, codes: Array, state: State, sample: Sample) -> Sums:
    """Return a site's terms of M and L: at each point of the grid, or at one point with two derivatives in g.

    The rows are sorted by ``codes``, which identify their clusters.
    """
    clusters = Clusters.of(codes)
    sizes = clusters.sum(weights)
    z = np.vstack([x.T, y])
    means = clusters.sum(weights * z) / sizes
    centred = z - clusters.repeat(means)

    # These have a row for each point or derivative, and a column for each cluster.
    ratios = np.expm1(state["at"])[:, None] / sample.mean_cluster_size
    shrunk_sizes = sizes / (1 + ratios * sizes)
    log_determinants = np.log1p(ratios * sizes)
    if not _is_grid_round(state):
        # The derivatives are with respect to g n, so that they stay within the range of a secure sum. Far from the
        # boundary they are tiny, and would lose digits there. So they are also scaled by powers of 1 + g n.
        rates = shrunk_sizes / sample.mean_cluster_size * np.exp(state["at"])
        shrunk_sizes = shrunk_sizes * np.vstack([np.ones_like(rates), -rates, 2 * rates**2])
        log_determinants = np.vstack([log_determinants, rates, -(rates**2)])

    return {
        "within": (weights * centred) @ centred.T,
        "between": np.array([(factors * means) @ means.T for factors in shrunk_sizes]),
        "log determinant": log_determinants.sum(axis=1),
    }


def advance(state: State, total: Sums, sample: Sample, names: Sequence[str], *, is_reml: bool) -> State | MixedFit:
    """Return the next public state or, on convergence, the fit on the standardized columns.

    Raises:
        RunError: the model is not identified, or the search does not converge.
    """
    degrees = sample.weight - len(names) if is_reml else sample.weight
    if _is_grid_round(state):
        _require_identified(total, sample, names)
        return _choose_bracket(total, degrees, is_reml=is_reml)

    # These are functions of g n, in units of its present distance from -1. In t, the curvature gains the slope.
    matrices = total["between"].copy()
    matrices[0] += total["within"]
    of_covariates = np.array(_differentiate_log_determinant(matrices[:, :-1, :-1]))
    log_residual = np.array(_differentiate_log_determinant(matrices)) - of_covariates
    deviance = _Curve(*(degrees * log_residual + total["log determinant"] + is_reml * of_covariates))
    curvature = deviance.curvature + deviance.slope

    t = float(state["at"][0])
    low, high = state["bracket"]
    if deviance.slope > 0:
        high = t
    else:
        low = t

    target = t - deviance.slope / curvature if curvature > 0 else math.nan
    if abs(target - t) < _TOLERANCE or high - low < _TOLERANCE:
        if t > _LARGEST - 1:
            raise build_constant_outcome_error(sample)
        return _build_fit(t, matrices[0], _Curve(*log_residual), deviance, degrees, sample)

    steps = int(state["steps"]) + 1
    if steps >= MAX_STEPS:
        raise RunError(f"the mixed model did not converge in {MAX_STEPS} steps", remedy="check it for outliers")
    if not low < target < high:
        target = (low + high) / 2
    return {"at": np.array([target]), "bracket": np.array([low, high]), "steps": np.array(steps)}


def _is_grid_round(state: State) -> bool:
    return "bracket" not in state


def _require_identified(total: Sums, sample: Sample, names: Sequence[str]) -> None:
    """Check that the data can tell the coefficients and the two variances apart."""
    within = total["within"]
    newton.require_full_rank((within + total["between"][0])[:-1, :-1], names)

    negligible = _NEGLIGIBLE * sample.weight
    rank_within = np.linalg.matrix_rank(within[:-1, :-1], tol=negligible, hermitian=True)
    if np.linalg.matrix_rank(within, tol=negligible, hermitian=True) == rank_within:
        raise build_constant_outcome_error(sample)

    constant_within_clusters = len(names) - rank_within
    if constant_within_clusters >= sample.clusters:
        raise RunError(
            f"the {sample.noun} variance is not identified: with the intercept, {constant_within_clusters} coefficients are constant"
            f" within each of the {sample.clusters} {sample.noun}s, and fit every {sample.noun}'s mean",
            remedy=f"remove a covariate that describes the {sample.noun}, or use Regression",
        )


def build_constant_outcome_error(sample: Sample) -> RunError:
    """Return the error for a model whose residuals are zero, or only rounding errors."""
    return RunError(
        f"the residual variance is zero: within each {sample.noun}, the covariates determine the outcome",
        remedy=f"check that the outcome varies within the {sample.noun}s",
    )


def _choose_bracket(total: Sums, degrees: float, *, is_reml: bool) -> State:
    """Return the state of the first Newton step, at the grid's point with the lowest deviance."""
    matrices = total["within"] + total["between"]
    of_covariates = np.linalg.slogdet(matrices[:, :-1, :-1]).logabsdet
    log_residuals = np.linalg.slogdet(matrices).logabsdet - of_covariates
    deviances = degrees * log_residuals + total["log determinant"] + is_reml * of_covariates

    best = int(deviances.argmin())
    ends = np.concatenate([[0], _GRID, [_LARGEST]])
    return {"at": _GRID[best : best + 1], "bracket": ends[[best, best + 2]], "steps": np.array(1)}


def _differentiate_log_determinant(matrices: Array) -> _Curve:
    """Return log det M with its derivatives, given M and its own."""
    first, second = np.linalg.solve(matrices[0], matrices[1:])
    value = np.linalg.slogdet(matrices[0]).logabsdet
    return _Curve(float(value), float(np.trace(first)), float(np.trace(second) - np.trace(first @ first)))


def _build_fit(
    t: float, matrix: Array, log_residual: _Curve, deviance: _Curve, degrees: float, sample: Sample
) -> MixedFit:
    """Return the GLS fit at the best variance ratio, with standard errors of the variances by the delta method."""
    inverse = np.linalg.inv(matrix[:-1, :-1])
    residual_variance = math.exp(log_residual.value) / degrees
    ratio = math.expm1(t) / sample.mean_cluster_size
    cluster_variance = ratio * residual_variance

    # At the boundary the estimates are not normally distributed, and the ratio counts as known.
    is_interior = t > 0 and deviance.curvature > 0
    variance_of_t = 2 / deviance.curvature if is_interior else 0.0
    ratio_slope = math.exp(t) / sample.mean_cluster_size
    cluster_slope = residual_variance * ratio_slope + cluster_variance * log_residual.slope
    cluster_error = math.sqrt(2 * cluster_variance**2 / degrees + cluster_slope**2 * variance_of_t)
    icc_error = ratio_slope / (1 + ratio) ** 2 * math.sqrt(variance_of_t)

    return MixedFit(
        coefficients=inverse @ matrix[:-1, -1],
        covariance=residual_variance * inverse,
        cluster_variance=cluster_variance,
        cluster_variance_error=cluster_error if is_interior else math.nan,
        residual_variance=residual_variance,
        residual_variance_error=residual_variance * math.sqrt(2 / degrees + log_residual.slope**2 * variance_of_t),
        icc_error=icc_error if is_interior else math.nan,
        log_likelihood=-(deviance.value + degrees * (1 + math.log(2 * math.pi / degrees))) / 2,
    )


def predict_site_effect(residuals: Array, weights: Array, site_variance: float, residual_variance: float) -> Array:
    """Return the best linear unbiased predictor (BLUP) of a site's intercept, and its conditional variance."""
    variance = site_variance / (1 + weights.sum() * site_variance / residual_variance)
    return np.array([variance * (weights @ residuals) / residual_variance, variance])
