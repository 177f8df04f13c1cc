"""Likelihood ratio attack (LiRA) for membership inference.

The attacker trains shadow models with (IN) and without (OUT) an example, fits a Gaussian to each group's logit-scaled
confidences, and scores the target model's confidence phi by

    log N(phi; mu_in, sigma_in^2) - log N(phi; mu_out, sigma_out^2)

The means are per example. The variances are shared by all examples, which works better with few shadow models.

Source: Carlini, Chien, Nasr, Song, Terzis and Tramèr, "Membership Inference Attacks From First Principles",
IEEE S&P 2022.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array

_EPSILON = 1e-12
"""A floor on losses and variances; smaller values are rounding error."""


def log_odds(losses: Array) -> Array:
    """Convert cross-entropy losses ``-log(p)`` to logits ``log(p / (1 - p))``, which are approximately normal.

    >>> log_odds(-np.log(np.array([0.5, 0.9]))).round(4).tolist()
    [0.0, 2.1972]
    """
    losses = np.maximum(losses, _EPSILON)
    return -losses - np.log(-np.expm1(-losses))


def likelihood_ratio(confidences: Array, members: npt.NDArray[np.bool_]) -> Array:
    """Return the log-likelihood ratio of membership for every model and example, shape (models, examples).

    Each model is the target in turn, with all the others as its shadow models.

    Args:
        confidences: each model's logit-scaled confidence on each example, shape (models, examples).
        members: whether each model was trained on each example, of the same shape.
    """
    return _log_likelihood(confidences, members) - _log_likelihood(confidences, ~members)


def _log_likelihood(confidences: Array, mask: npt.NDArray[np.bool_]) -> Array:
    """Return each confidence's log density, up to a constant, under Gaussians fitted to the entries in ``mask``."""
    total = np.where(mask, confidences, 0.0).sum(axis=0)
    count = mask.sum(axis=0)
    global_mean = total.sum() / max(count.sum(), 1)

    # Leave the target model out. An example with no other shadow model on this side gets the global mean.
    n_shadow = count - mask
    shadow_total = total - mask * confidences
    mean = np.where(n_shadow > 0, shadow_total / np.maximum(n_shadow, 1), global_mean)

    squared_errors = np.square(confidences - mean)
    variance = squared_errors[mask].mean() + _EPSILON
    log_density: Array = -squared_errors / (2 * variance) - np.log(variance) / 2
    return log_density
