"""``max_norm`` and Marvell: noise on the cut-layer gradients against label leakage in split learning.

Hosts receive one gradient g_i per row, and unprotected gradients leak the labels: the minority class has larger norms
(the norm attack), the two classes point in opposite directions (the direction attack), and each class's gradients lie
close to one line (the unsigned direction attack).

    max_norm   g_i + N(0, S - g_i g_i^T), so that all rows have the same second moment S
    Marvell    g_i + Gaussian noise whose covariance depends on the class and bounds the symmetric KL divergence
               between the two classes' gradient distributions

The paper's ``max_norm`` equalizes only the trace of S, by noise along g_i, which leaves each gradient's line exact. Here
S is the smallest multiple of sum_j g_j g_j^T that dominates every g_i g_i^T; for collinear gradients the two agree.
Both defences keep the gradients unbiased, so a host that averages a row's gradients over many epochs still learns
about its label.

The paper's Marvell minimizes that divergence for a given noise power; here the noise power is minimized for a given
bound on the leak AUC, by a grid search.

The noise is calibrated to each batch's gradients, so a host can recognize a single-class batch by its small norms.
Choose batches that contain both classes.

Reference: Li, Sun, Yang, Gao, Zhang, Xie, Smith and Wang, "Label leakage and protection in two-party split learning",
ICLR 2022.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import subkey
from hansa.errors import DataError
from hansa.privacy.secure_sampling import normal

_GRID_POINTS: Final = 33
"""Grid points per variance ratio in each refinement of the search."""
_REFINEMENTS: Final = 12
"""The number of grids in the search, each a quarter as wide as the one before."""
_RIDGE: Final = 1e-3
"""Added to the eigenvalues of the batch's second moment, relative to their mean, to make it invertible."""


def max_norm(gradients: Array, key: bytes) -> Array:
    """Add Gaussian noise along and across each gradient, so that all rows have the same second moment E[g g^T].

    No quadratic function of a row's gradient, such as its squared norm or its squared projection on any direction, then
    depends on the row in expectation.

    Args:
        gradients: the per-row gradients, shape (n, width).
        key: a secret 32-byte seed that is used for no other noise.
    """
    exact = gradients.astype(np.float64)
    width = gradients.shape[1]
    scale = np.abs(exact).max(initial=0.0)
    if not 0 < scale < math.inf:
        return gradients

    # Whiten the gradients with the Cholesky factor of their second moment. The scaling prevents an underflow.
    exact /= scale
    moment = exact.T @ exact
    root = np.linalg.cholesky(moment + _RIDGE * np.trace(moment) / width * np.eye(width))
    whitened = np.linalg.solve(root, exact.T).T
    radius = np.linalg.norm(whitened, axis=1).max()
    whitened /= radius  # now S = I, and every row w has |w| <= 1

    # A row's noise needs the covariance I - w w^T, whose square root is I - w w^T / (1 + sqrt(1 - |w|^2)).
    noise = normal(subkey(key, "noise"), exact.size).reshape(exact.shape)
    slack = np.sqrt(np.maximum(1 - np.square(whitened).sum(axis=1, keepdims=True), 0.0))
    noise -= whitened * (whitened * noise).sum(axis=1, keepdims=True) / (1 + slack)

    noisy: Array = scale * radius * (whitened + noise) @ root.T
    return noisy.astype(gradients.dtype)


class Variances(NamedTuple):
    """A class's gradient variances after noise: along the difference of the class means, and orthogonal to it."""

    along: float
    across: float


def marvell(gradients: Array, labels: Array, auc: float, key: bytes) -> Array:
    """Add the least noise for which no scoring function predicts the batch's labels with an AUC above ``auc``.

    *Guarantees*: the bound holds if each class's gradients are isotropic Gaussian, as the paper assumes; real gradients
    are only approximately so. A single-class batch has no classes to separate and falls back to :func:`max_norm`.

    Args:
        gradients: the per-row gradients, shape (n, width).
        labels: binary labels, 0 or 1, shape (n,).
        auc: the maximum leak AUC, in (0.5, 1).
        key: a secret 32-byte seed that is used for no other noise.

    Raises:
        DataError: the labels are not binary.
    """
    if labels.ndim != 1 or not np.isin(labels, (0, 1)).all():
        raise DataError("label_defense='marvell' needs binary labels, 0 or 1; use 'max_norm' for other labels")

    positive = labels == 1
    positive_fraction = float(positive.mean())
    if not 0 < positive_fraction < 1:
        return max_norm(gradients, key)

    exact = gradients.astype(np.float64)
    class_0 = exact[~positive]
    class_1 = exact[positive]
    variances = (float(class_0.var(0).mean()), float(class_1.var(0).mean()))
    mean_diff = class_1.mean(0) - class_0.mean(0)
    distance = float(np.linalg.norm(mean_diff))

    # The noise supplies what each class's variance lacks of its target, along the difference of the means and across.
    targets = solve_variances(variances, distance, positive_fraction, gradients.shape[1], auc)
    noise_variances = np.maximum(np.array(targets) - np.array(variances)[:, None], 0.0)
    row_sigmas = np.sqrt(noise_variances)[positive.astype(int)]
    sigma_along = row_sigmas[:, :1]
    sigma_across = row_sigmas[:, 1:]

    direction = mean_diff / max(distance, 1e-300)
    noise_across = normal(subkey(key, "across"), gradients.size).reshape(gradients.shape)
    noise_across -= np.outer(noise_across @ direction, direction)
    noise_along = np.outer(normal(subkey(key, "along"), len(gradients)), direction)

    return (exact + sigma_along * noise_along + sigma_across * noise_across).astype(gradients.dtype)


def solve_variances(
    variances: tuple[float, float], distance: float, positive_fraction: float, width: int, auc: float
) -> tuple[Variances, Variances]:
    """Return the variances of classes 0 and 1 under the least noise that bounds the leak AUC.

    The paper bounds the AUC of any scoring function by the sum of the two KL divergences between the classes. Given the
    ratios of class 0's variances to class 1's, along and across, the minimal variances have a closed form. The ratios
    are found by a grid search.

    Args:
        variances: each class's per-coordinate variance, without noise.
        distance: the distance between the class means.
        positive_fraction: the fraction of rows in class 1.
        width: the dimension of a gradient.
        auc: see :func:`marvell`.
    """
    limit = 2 * (2 - 2 * math.sqrt(2 - 2 * auc)) ** 2  # twice the sum of the two KL divergences
    var_0, var_1 = (max(variance, 1e-12 * distance**2, 1e-300) for variance in variances)

    def solve_class_1(across_ratio: Array, along_ratio: Array) -> tuple[Array, Array]:
        """Return class 1's least variances, along and across, if class 0's are these multiples of them."""
        # The ratios use up part of the limit, and the rest must cover the distance between the means.
        slack = limit - (width - 1) * (across_ratio + 1 / across_ratio - 2) - (along_ratio + 1 / along_ratio - 2)
        with np.errstate(divide="ignore"):
            min_along = np.where(slack > 0, distance**2 * (1 + 1 / along_ratio) / np.maximum(slack, 0.0), math.inf)

        # Noise cannot take either class below its own variance.
        along = np.maximum(np.maximum(var_1, var_0 / along_ratio), min_along)
        across = np.maximum(var_1, var_0 / across_ratio)
        return along, across

    def compute_power(across_ratio: Array, along_ratio: Array) -> Array:
        """Return the noisy gradients' expected variance, summed over the coordinates."""
        along, across = solve_class_1(across_ratio, along_ratio)
        along_weight = positive_fraction + (1 - positive_fraction) * along_ratio
        across_weight = positive_fraction + (1 - positive_fraction) * across_ratio
        return along_weight * along + (width - 1) * across_weight * across

    # Search the logarithms of the ratios (across, along) on ever finer grids around the best point so far.
    log_ratios = np.zeros(2)
    radius = np.array([abs(math.log(var_0 / var_1)), math.acosh(1 + limit / 2)])
    for _ in range(_REFINEMENTS):
        grid = log_ratios + np.linspace(-radius, radius, _GRID_POINTS)
        powers = compute_power(np.exp(grid[:, :1]), np.exp(grid[:, 1]))
        best_across, best_along = np.unravel_index(int(powers.argmin()), powers.shape)
        log_ratios = np.array([grid[best_across, 0], grid[best_along, 1]])
        radius = radius / 4

    across_ratio, along_ratio = np.exp(log_ratios)
    along, across = solve_class_1(across_ratio, along_ratio)
    class_1 = Variances(float(along), float(across))
    class_0 = Variances(class_1.along * float(along_ratio), class_1.across * float(across_ratio))
    return class_0, class_1
