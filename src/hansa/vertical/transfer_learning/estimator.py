"""The statistics of transfer learning: multinomial ridge regressions that need only sums of the targets.

With the design matrix Z, fixed offsets O and one-hot or soft targets T, the log likelihood of the weights W is

    sum(W * Z^T T) - sum over rows of logsumexp(O + Z W) + a constant

It depends on the targets only through the *sufficient statistic* Z^T T [1]. A party that holds Z and learns this one
product can therefore fit the exact regression by itself.

The host's model is the sum of three such fits. Each is the offset of the next, as in [2]:

1. The *shared model* is the guest's regression on the columns that both parties have, over all its rows.
2. The host's columns are fitted to the probabilities of the *teacher*, the guest's regression on all its columns. These
   targets have little noise, so a light penalty suffices even on a small overlap.
3. The host's columns are fitted to the labels. The marginal likelihood chooses the penalty [3], so that a few labels move
   the model far only if they clearly contradict it.

All weights have the shape (features + 1, classes), and their last row is the intercept.

References:
    [1] Patrini, Nielsen, Nock and Carioni, "Loss Factorization, Weakly Supervised Learning and Label Noise Robustness",
        ICML 2016.
    [2] Li, Cai and Li, "Transfer Learning for High-Dimensional Linear Regression", JRSS B 84(1), 2022.
    [3] MacKay, "The Evidence Framework Applied to Classification Networks", Neural Computation 4(5), 1992.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array, softmax

SHARED_PENALTY: Final = 3.0
TEACHER_PENALTY: Final = 10.0
IMITATION_PENALTY: Final = 3.0
LABEL_PENALTY: Final = 80.0
"""The coefficients of ``w**2 / 2`` against the summed loss, in the shared model, the teacher, and steps 2 and 3."""
ROWS_PER_DIRECTION: Final = 4
"""Each direction of the host's features gives it an equation in the labels, so the rows must outnumber them."""

_INTERCEPT_PENALTY: Final = 1e-6
_PENALTY_FACTORS: Final = 2.0 ** np.arange(2, -9, -1)
"""The multiples of :data:`LABEL_PENALTY` among which step 3 chooses."""
_SHARED_SCALE: Final = 0.5
"""The scale of the shared columns in the host's design. Step 1 has fitted them, so they need less correction."""
_MAX_NEWTON_STEPS: Final = 100


class Fit(NamedTuple):
    """A regression's weights, and its log marginal likelihood in Laplace's approximation, up to a constant."""

    weights: Array
    log_evidence: float


def add_intercept(x: Array) -> Array:
    """Return the features with a final column of ones."""
    return np.concatenate([x, np.ones((len(x), 1))], axis=1)


def fit_ridge(design: Array, statistic: Array, penalty: Array | float, offsets: Array, dispersion: float = 1.0) -> Fit:
    """Fit a multinomial ridge regression by Newton's method.

    For two classes, the penalty applies to the weights of the log odds, so it is scikit-learn's ``1 / C``. For more, it is
    ``1 / (2 C)``.

    >>> design, labels = np.ones((4, 1)), np.eye(2)[[0, 1, 1, 1]]
    >>> softmax(fit_ridge(design, design.T @ labels, 1e-9, np.zeros((4, 2))).weights).round(3).tolist()
    [[0.25, 0.75]]

    Args:
        design: shape (rows, columns).
        statistic: ``design.T @ targets``, shape (columns, classes).
        penalty: positive, for all columns or for each.
        offsets: the fixed part of the logits, shape (rows, classes).
        dispersion: divides the log likelihood of targets that are noisier than labels.
    """
    columns, classes = statistic.shape
    contrasts = _make_contrasts(classes)
    penalties = np.repeat(dispersion * np.broadcast_to(penalty, columns), classes - 1)

    def to_weights(theta: Array) -> Array:
        return theta.reshape(columns, classes - 1) @ contrasts.T

    def compute_loss(theta: Array) -> float:
        weights = to_weights(theta)
        normalizers = np.logaddexp.reduce(offsets + design @ weights, axis=1)
        return float(normalizers.sum() - (weights * statistic).sum() + penalties @ theta**2 / 2)

    theta = np.zeros(len(penalties))
    loss = compute_loss(theta)
    hessian = np.diag(penalties)
    for _ in range(_MAX_NEWTON_STEPS):
        probabilities = softmax(offsets + design @ to_weights(theta))
        gradient = ((design.T @ probabilities - statistic) @ contrasts).ravel() + penalties * theta
        hessian = _compute_hessian(design, probabilities, contrasts) + np.diag(penalties)
        step = np.linalg.solve(hessian, gradient)
        if gradient @ step < 1e-10 * len(design):
            break

        # The loss is convex, so a short enough step lowers it.
        while compute_loss(theta - step) > loss:
            step /= 2
        theta = theta - step
        loss = compute_loss(theta)

    log_determinant = np.linalg.slogdet(hessian)[1] - np.log(penalties).sum()
    return Fit(to_weights(theta), float(-loss / dispersion - log_determinant / 2))


def _make_contrasts(classes: int) -> Array:
    """Return orthogonal columns that sum to 0, shape (classes, classes - 1). A constant added to all logits has no effect."""
    _, eigenvectors = np.linalg.eigh(np.eye(classes) - 1 / classes)
    contrasts: Array = eigenvectors[:, 1:] / math.sqrt(2)
    return contrasts


def _compute_hessian(design: Array, probabilities: Array, contrasts: Array) -> Array:
    """Return the Hessian of the summed loss, with the contrasts of each column next to each other."""
    columns = design.shape[1]
    count = contrasts.shape[1]
    means = probabilities @ contrasts

    hessian = np.empty((columns, count, columns, count))
    for first in range(count):
        for second in range(first + 1):
            products = probabilities @ (contrasts[:, first] * contrasts[:, second])
            covariances = products - means[:, first] * means[:, second]
            block = (design.T * covariances) @ design
            hessian[:, first, :, second] = block
            hessian[:, second, :, first] = block

    return hessian.reshape(columns * count, columns * count)


def fit_guest_model(x: Array, targets: Array, penalty: float, dispersion: float) -> Array:
    """Return the weights of a regression on the guest's standardized features, whose intercept is not penalized."""
    design = add_intercept(x)
    penalties = np.append(np.full(x.shape[1], penalty), _INTERCEPT_PENALTY)
    return fit_ridge(design, design.T @ targets, penalties, np.zeros_like(targets), dispersion).weights


def find_directions(x: Array, shared: list[int], intercept_scale: float) -> Array:
    """Return the basis B of the host's design ``add_intercept(x) @ B``, with its most important column first.

    The intercept is followed by the principal components. The host's own columns enter as their residuals from a regression
    on the shared ones, so that their weights do not count again what the shared model has explained.

    Args:
        x: the standardized features of all the host's training rows, in the overlap or not.
        shared: the indices of the shared columns.
        intercept_scale: the value of the intercept's column; a larger one is penalized less.
    """
    features = x.shape[1]
    covariance = x.T @ x / len(x)

    transform = np.eye(features)
    if shared:
        slopes = np.linalg.lstsq(covariance[np.ix_(shared, shared)], covariance[shared], rcond=1e-9)[0]
        transform[shared] -= slopes
        transform[:, shared] = _SHARED_SCALE * np.eye(features)[:, shared]

    _, components = np.linalg.eigh(transform.T @ covariance @ transform)
    basis = np.zeros((features + 1, features + 1))
    basis[-1, 0] = intercept_scale
    basis[:-1, 1:] = transform @ components[:, ::-1]
    return basis


def fit_labels(design: Array, statistic: Array, penalty: float, offsets: Array, dispersion: float) -> Array:
    """Return the weights of :func:`fit_ridge` under the most probable penalty, whose log has a normal prior around ``penalty``.

    Noisy targets lie outside [0, 1], so their likelihood can grow without bound as the penalty falls. The search therefore
    stops at the first maximum from above, and at a floor that rises with the noise.
    """
    floor = min(1.0, (dispersion - 1) / 16)
    best_score = -math.inf
    best_weights = np.zeros_like(statistic)
    for factor in _PENALTY_FACTORS[floor <= _PENALTY_FACTORS]:
        fit = fit_ridge(design, statistic, penalty * factor, offsets, dispersion)
        score = fit.log_evidence - math.log(factor) ** 2 / 2
        if score < best_score:
            break
        best_score = score
        best_weights = fit.weights

    return best_weights


def debias_labels(labels: Array, classes: int, epsilon: float | None) -> Array:
    """Return targets whose expectation under randomized response is the one-hot true label, shape (rows, classes).

    >>> debias_labels(np.array([1]), 2, math.log(3)).round(6).tolist()
    [[-0.5, 1.5]]
    """
    one_hot: Array = np.eye(classes)[labels]
    if epsilon is None:
        return one_hot

    odds = math.exp(-epsilon)  # of a given other class against the true one
    return (one_hot * (1 + (classes - 1) * odds) - odds) / (1 - odds)


def make_frequencies_positive(targets: Array) -> Array:
    """Shift noisy targets so that each class has a positive mean, without which its intercept would be infinite."""
    means = targets.mean(axis=0)
    frequencies = np.maximum(means, 0.5 / len(targets))
    shifted: Array = targets + frequencies / frequencies.sum() - means
    return shifted


def measure_dispersion(targets: Array, noise_variance: float = 0.0) -> float:
    """Return the variance of noisy targets, plus that of further noise, relative to the variance of true labels."""
    frequencies = targets.mean(axis=0)
    variance = targets.var(axis=0).sum() + noise_variance
    return max(1.0, float(variance / (frequencies @ (1 - frequencies))))
