"""The losses of gradient boosting, with their gradients g and Hessians h with respect to the raw score f.

==================  ======================  =========================  =============
loss                g                       h                          prediction
==================  ======================  =========================  =============
``log_loss``        p - y                   p (1 - p)                  probability p
``squared_error``   f - y                   1                          mean
``absolute_error``  sign(f - y)             1                          median
``poisson``         exp(f) - y              exp(f + 0.7)               mean exp(f)
``cox``             exp(f) A - [event]      exp(f) A - w exp(2 f) B    hazard ratio
==================  ======================  =========================  =============

The loss ``survival`` has several outputs, and :mod:`hansa.learners.survival` describes it. Its targets are in units of
the horizon. The Cox loss couples the rows, so it serves only where one party holds all their times.

With ``absolute_error``, each leaf is refitted to the median of its residuals [1]. With ``poisson``, the Hessian is
inflated and a leaf's step is at most 0.7, as with XGBoost's ``max_delta_step``. ``cox`` is the partial likelihood with
Breslow's ties [2]: the target is the time of the event, negated if censored. With d_t events at time t and R_t the sum
of exp(f) over the rows at risk, both weighted by the sample weights w, A and B are the sums of d_t / R_t and
d_t / R_t^2 up to the row's time.

References:
    [1] Friedman, "Greedy function approximation: A gradient boosting machine", Annals of Statistics 29(5), 2001.
    [2] Breslow, "Covariance analysis of censored survival data", Biometrics 30(1), 1974.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, final, get_args

import numpy as np

from hansa.core.tensor import Array, softmax
from hansa.errors import DataError
from hansa.learners import survival

LossName: TypeAlias = Literal["log_loss", "squared_error", "absolute_error", "poisson", "cox"]
LOSS_NAMES: Final[tuple[LossName, ...]] = get_args(LossName)
HorizontalLossName: TypeAlias = Literal[LossName, "survival"]
"""Vertical boosting has one output for a survival time, and so lacks the survival loss."""
POISSON_MAX_STEP: Final = 0.7
MAX_EXPONENT: Final = 150.0
"""Bounds a score before exponentiation, so that squares and sums stay finite."""


@final
@dataclass(frozen=True)
class Loss:
    """A boosting loss. Raw scores have shape (rows, outputs); binary classification has one output.

    Args:
        start: returns the base score, the best constant for each output, from targets and sample weights.
        gradient_hessian: returns each row's unweighted gradient and diagonal Hessian, from scores, targets and sample
            weights. Only the Cox loss, whose risk sets couple the rows, reads the weights.
        pointwise: returns the unweighted loss of each row, from the same arguments.
        inverse_link: maps scores to predictions: probabilities or regression values.
    """

    start: Callable[[Array, Array], Array]
    gradient_hessian: Callable[[Array, Array, Array], tuple[Array, Array]]
    pointwise: Callable[[Array, Array, Array], Array]
    inverse_link: Callable[[Array], Array]

    def differentiate(self, scores: Array, y: Array, weights: Array) -> Array:
        """Return the weighted gradients and Hessians, shape (rows, outputs, 2)."""
        weighted = np.empty((*scores.shape, 2))
        for index, values in enumerate(self.gradient_hessian(scores, y, weights)):
            np.multiply(values, weights[:, None], out=weighted[..., index])
        return weighted


def _sigmoid(scores: Array) -> Array:
    return 0.5 + 0.5 * np.tanh(0.5 * scores[:, 0])


def _class_priors(y: Array, weights: Array) -> Array:
    """Return the weighted class frequencies; an absent class counts as half a row of weight 1."""
    counts = np.bincount(y, weights)
    counts[counts == 0] = 0.5
    return counts / counts.sum()


def _logistic_base_score(y: Array, weights: Array) -> Array:
    priors = _class_priors(y, weights)
    return np.log(priors[1:] / priors[0])


def _logistic_grad_hess(scores: Array, y: Array, weights: Array) -> tuple[Array, Array]:
    p = _sigmoid(scores)
    return (p - y)[:, None], (p * (1 - p))[:, None]


def _softmax_grad_hess(scores: Array, y: Array, weights: Array) -> tuple[Array, Array]:
    p = softmax(scores)
    one_hot = y[:, None] == np.arange(scores.shape[1])
    return p - one_hot, p * (1 - p)


def _softmax_loss(scores: Array, y: Array, weights: Array) -> Array:
    return -np.log(np.maximum(softmax(scores)[np.arange(len(y)), y], 1e-300))


def _exp(scores: Array) -> Array:
    return np.exp(np.clip(scores[:, 0], -MAX_EXPONENT, MAX_EXPONENT))


def compute_log_mean(mean: float) -> Array:
    """Return the base score of the Poisson loss, which is finite even if all counts are 0."""
    return np.log([max(mean, 1e-30)])


def _poisson_grad_hess(scores: Array, y: Array, weights: Array) -> tuple[Array, Array]:
    mean = _exp(scores)
    return (mean - y)[:, None], mean[:, None] * np.exp(POISSON_MAX_STEP)


def _poisson_deviance(scores: Array, y: Array, weights: Array) -> Array:
    deviance: Array = 2 * (y * (np.log(np.where(y > 0, y, 1.0)) - scores[:, 0]) - y + _exp(scores))
    return deviance


def compute_median(values: Array, weights: Array) -> float:
    """Return the smallest value with at least half of the weight at or below it; 0 if there are no values."""
    if not len(values):
        return 0.0
    order = np.argsort(values, kind="stable")
    cumulative = weights[order].cumsum()
    half = cumulative[-1] * (0.5 - 1e-12)  # the tolerance keeps rounding from moving an exact half to the next value
    return float(values[order[np.searchsorted(cumulative, half)]])


def _compute_risk_terms(scores: Array, y: Array, weights: Array) -> Array:
    """Return each row's term of d_t and of R_t in the Cox loss, shape (rows, 2)."""
    return np.stack([weights * (y > 0), weights * _exp(scores)], axis=1)


def _sum_at_risk(sums: Array) -> Array:
    """Return R_t for each time t: the sum of the risk terms at that time and all later ones."""
    risks = sums[:, 1]
    at_risk: Array = risks[::-1].cumsum()[::-1]
    return at_risk


def _accumulate_hazards(sums: Array) -> Array:
    """Return A and B of the Cox loss, shape (times, 2), from the sums of :func:`_compute_risk_terms` at each time."""
    events = sums[:, 0]
    at_risk = _sum_at_risk(sums)
    at_risk = np.where(at_risk > 0, at_risk, np.inf)
    hazard = events / at_risk
    return np.stack([hazard, hazard / at_risk], axis=1).cumsum(axis=0)


def _sum_by_time(scores: Array, y: Array, weights: Array) -> tuple[Array, Array]:
    """Return the rank of each row's time, and the sums of :func:`_compute_risk_terms` at each distinct time."""
    _, ranks = np.unique(np.abs(y), return_inverse=True)
    sums = [np.bincount(ranks, terms) for terms in _compute_risk_terms(scores, y, weights).T]
    return ranks, np.stack(sums, axis=1)


def _cox_grad_hess(scores: Array, y: Array, weights: Array) -> tuple[Array, Array]:
    ranks, sums = _sum_by_time(scores, y, weights)
    a, b = _accumulate_hazards(sums)[ranks].T

    risk = _exp(scores)
    gradient = risk * a - (y > 0)
    hessian = np.maximum(risk * (a - weights * risk * b), 0.0)
    return gradient[:, None], hessian[:, None]


def _cox_loss(scores: Array, y: Array, weights: Array) -> Array:
    relative_weights = weights / (weights.mean() or 1.0)  # The loss must not depend on the scale of the weights.
    ranks, sums = _sum_by_time(scores, y, relative_weights)
    at_risk = np.maximum(_sum_at_risk(sums), np.finfo(float).tiny)
    return np.where(y > 0, np.log(at_risk[ranks]) - scores[:, 0], 0.0)


def fit_survival_start(y: Array, weights: Array, n_outputs: int = survival.OUTPUTS_PER_CAUSE) -> Array:
    """Return the base score of the survival loss."""
    totals = weights @ survival.count_events_and_time(survival.read_follow_up(y, n_outputs), n_outputs)
    return survival.fit_constant_hazards(totals)


LOSSES: Final[Mapping[str, Loss]] = {
    "logistic": Loss(
        start=_logistic_base_score,
        gradient_hessian=_logistic_grad_hess,
        pointwise=lambda scores, y, _: np.logaddexp(0.0, np.where(y, -1, 1) * scores[:, 0]),
        inverse_link=_sigmoid,
    ),
    "softmax": Loss(
        start=lambda y, weights: np.log(_class_priors(y, weights)),
        gradient_hessian=_softmax_grad_hess,
        pointwise=_softmax_loss,
        inverse_link=softmax,
    ),
    "squared_error": Loss(
        start=lambda y, weights: np.average(y, weights=weights, keepdims=True),
        gradient_hessian=lambda scores, y, _: (scores - y[:, None], np.ones_like(scores)),
        pointwise=lambda scores, y, _: (scores[:, 0] - y) ** 2,
        inverse_link=lambda scores: scores[:, 0],
    ),
    "absolute_error": Loss(
        start=lambda y, weights: np.array([compute_median(y, weights)]),
        gradient_hessian=lambda scores, y, _: (np.sign(scores - y[:, None]), np.ones_like(scores)),
        pointwise=lambda scores, y, _: np.abs(scores[:, 0] - y),
        inverse_link=lambda scores: scores[:, 0],
    ),
    "poisson": Loss(
        start=lambda y, weights: compute_log_mean(np.average(y, weights=weights)),
        gradient_hessian=_poisson_grad_hess,
        pointwise=_poisson_deviance,
        inverse_link=_exp,
    ),
    "cox": Loss(
        start=lambda *_: np.zeros(1),
        gradient_hessian=_cox_grad_hess,
        pointwise=_cox_loss,
        inverse_link=_exp,
    ),
    "survival": Loss(
        start=fit_survival_start,
        gradient_hessian=lambda scores, y, _: survival.compute_terms(scores, y)[1:],
        pointwise=lambda scores, y, _: survival.compute_terms(scores, y).losses,
        inverse_link=survival.compute_risks,
    ),
}
"""The losses by name; ``log_loss`` resolves to ``logistic`` or ``softmax``."""
LOG_LIKELIHOODS: Final = ("logistic", "softmax", "poisson", "cox", "survival")
"""The losses that are negative log-likelihoods, up to a constant."""


def get_max_step(name: str) -> float:
    """Return the largest magnitude of a leaf value, before shrinkage, for a loss."""
    return POISSON_MAX_STEP if name in ("poisson", "survival") else np.inf


def check_numeric_targets(name: HorizontalLossName, y: Array) -> Array:
    """Return the targets of a regression or survival loss as float64.

    Raises:
        DataError: a target of the Poisson loss is negative.
    """
    if name == "poisson" and (y < 0).any():
        raise DataError("loss='poisson' needs counts or rates of at least 0, but a target is negative")
    return y.astype(np.float64)


def resolve_loss(name: LossName, y: Array) -> tuple[str, Array]:
    """Return the key of :data:`LOSSES` for these targets, and the targets in that loss's dtype.

    Raises:
        DataError: the targets are invalid for the loss.
    """
    if y.ndim != 1 or not len(y) or not np.isfinite(y).all():
        raise DataError(f"boosting needs one finite target for each row, not an array of shape {y.shape}")
    if name != "log_loss":
        return name, check_numeric_targets(name, y)

    classes = y.astype(np.int64)
    if (classes != y).any() or classes.min() < 0 or classes.max() == 0:
        raise DataError(
            "log_loss needs two classes or more, numbered from 0; for other targets use loss='squared_error'"
        )

    key = "logistic" if classes.max() == 1 else "softmax"
    return key, classes
