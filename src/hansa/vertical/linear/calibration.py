"""Platt scaling of a vertical logistic model, without the hosts' scores of the training rows.

The Taylor approximation of the log loss is least squares on the labels. Its score v ranks well, but is no logit. Platt
scaling fits the logit a + b v by maximum likelihood, which depends on the rows only through the mean of y, the mean of
v y, and the distribution of v.

The guest has its own scores u and the labels y. Of the hosts' summed score h = v - u it learns four means: those of h,
h u, h y and h^2. They determine the regression h = c_0 + c_1 u + c_2 y + e and the variance of e. The guest fits (a, b)
with e taken as independent of u and y, and shaped like the residuals of the test rows, whose scores it receives anyway,
or else Gaussian. The means of y, v, v y and v^2 are thus exact; only higher moments of the hosts' score are estimated.

Reference: Platt, "Probabilistic outputs for support vector machines and comparisons to regularized likelihood
methods", Advances in Large Margin Classifiers, 1999.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

_BINS: Final = 200
"""Scores are averaged in this many bins, so that the fit's cost does not grow with the rows."""
_MIN_SAMPLE: Final = 50
"""The number of test rows from which their residuals replace the Gaussian."""
_RIDGE: Final = 1e-7
"""Keeps the slope finite if the classes are separable."""


def fit_calibration(
    u: Array, y: Array, weights: Array, host_moments: Array, sample: Array, l1: float, l2: float
) -> tuple[float, float]:
    """Return the slope b and the shift a that minimize the log loss plus ``l1 * b + l2 * b**2 / 2``.

    Args:
        u, y, weights: the guest's score, label and row weight of each training row; the weights have the mean 1.
        host_moments: the weighted means of h u, h y, h and h^2.
        sample: u, y, h and the weight of each test row, shape (rows, 4).
        l1, l2: the penalties of the uncalibrated weights.
    """
    c, residual_std = _regress_host_score(u, y, weights, host_moments)
    test_regressors = sample[:, :2]  # u and y; the constant does not affect the shape of the residuals
    test_host_scores = sample[:, 2]
    test_weights = sample[:, 3]
    test_residuals = test_host_scores - test_regressors @ c[:2]
    errors, error_masses = _estimate_shape(test_residuals, test_weights)

    # Approximate the distribution of (v, y) by cells: each bin of the expected score, plus each value of the error e.
    expected = u + _make_design(u, y) @ c
    cells = []
    for label in (0, 1):
        centers, masses = _bin(expected[y == label], weights[y == label] / len(u))
        scores = np.add.outer(centers, residual_std * errors).ravel()
        cell_masses = np.outer(masses, error_masses).ravel()
        cells.append(np.stack([scores, np.full(len(scores), label), cell_masses]))
    v, labels, masses = np.concatenate(cells, axis=1)

    # Fit on the standardized score, and convert the result back.
    center = masses @ v
    scale = np.sqrt(masses @ np.square(v - center)) or 1.0
    slope, shift = _minimize_log_loss((v - center) / scale, labels, masses, l1=l1 / scale, l2=l2 / scale**2 + _RIDGE)

    # Hosts receive the slope, and all its digits would be an exact equation in the labels.
    rounded = float(f"{slope / scale:.3g}")
    return rounded, float(shift - rounded * center)


def _make_design(u: Array, y: Array) -> Array:
    """Return the regressors u, y and 1 of the hosts' score, shape (rows, 3)."""
    return np.column_stack([u, y, np.ones(len(u))])


def _regress_host_score(u: Array, y: Array, weights: Array, host_moments: Array) -> tuple[Array, float]:
    """Regress h on u, y and 1 by the normal equations; return the coefficients and the standard deviation of e."""
    cross_moments = host_moments[:3]
    second_moment = host_moments[3]
    design = _make_design(u, y)
    gram = (design.T * weights) @ design / len(u)

    # The system is scaled to a unit diagonal. It may be singular: without features, the guest's score is constant.
    norms = np.sqrt(np.where(gram.diagonal() > 0, gram.diagonal(), 1.0))
    scaled_solution, *_ = np.linalg.lstsq(gram / np.outer(norms, norms), cross_moments / norms, rcond=1e-6)
    coefficients = scaled_solution / norms
    return coefficients, np.sqrt(max(second_moment - coefficients @ cross_moments, 0.0))


def _bin(values: Array, masses: Array) -> tuple[Array, Array]:
    """Return the mean value and the total mass of each non-empty bin of equal width."""
    bins = ((values - values.min()) / (np.ptp(values) or 1.0) * _BINS).astype(np.intp)
    totals = np.bincount(bins, masses)
    sums = np.bincount(bins, masses * values)
    is_filled = totals > 0
    return sums[is_filled] / totals[is_filled], totals[is_filled]


def _estimate_shape(residuals: Array, weights: Array) -> tuple[Array, Array]:
    """Return the points and probabilities of a distribution with mean 0 and variance 1."""
    if np.count_nonzero(weights) >= _MIN_SAMPLE and np.ptp(residuals[weights > 0]):
        points, masses = _bin(residuals, weights / weights.sum())
    else:
        points = np.linspace(-5.0, 5.0, 101)
        density = np.exp(-(points**2) / 2)
        masses = density / density.sum()

    points = points - masses @ points
    return points / np.sqrt(masses @ points**2), masses


def _minimize_log_loss(v: Array, y: Array, masses: Array, l1: float, l2: float) -> tuple[float, float]:
    """Return the slope, at least 0, and the shift, by Newton's method with step halving."""
    design = np.stack([v, np.ones(len(v))])
    frequency = masses @ y

    def compute_loss(theta: Array) -> float:
        logits = theta @ design
        slope = theta[0]
        return float(masses @ (np.logaddexp(0.0, logits) - y * logits) + l1 * slope + l2 * slope**2 / 2)

    # theta is (slope, shift). The start is the best fit without a slope, and stays so if l1 outweighs the gradient.
    theta = np.array([0.0, np.log(frequency / (1 - frequency))])
    if masses @ (v * y) <= l1:
        return 0.0, float(theta[1])

    for _ in range(50):
        p = 0.5 + 0.5 * np.tanh(theta @ design / 2)  # the sigmoid, without overflow
        gradient = design @ (masses * (p - y)) + np.array([l1 + l2 * theta[0], 0.0])
        hessian = (design * (masses * p * (1 - p))) @ design.T + np.diag([l2, 1e-12])
        step = np.linalg.solve(hessian, gradient)

        loss = compute_loss(theta)
        while compute_loss(theta - step) > loss:
            step /= 2

        theta = theta - step
        if np.abs(step).max() < 1e-6:
            break

    return float(theta[0]), float(theta[1])
