"""Covariance-bound agnostic filter (CAF): iteratively down-weight outliers along the top principal component.

Start with w_i = 1. While sum_i w_i > n - 2 f, compute the weighted mean mu and the top eigenpair (lambda, v) of the
weighted covariance, and update

    tau_i = <v, x_i - mu>^2
    w_i <- w_i (1 - tau_i / max_{j: w_j > 0} tau_j)

The aggregate is the mu with the smallest lambda. The eigenpair is computed exactly, from the n x n Gram matrix.

Source: Allouah, Guerraoui and Stephan, "Towards Trustworthy Federated Learning with Untrusted Participants", ICML 2025.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update


def compute_caf_weights(gram: Floats, byzantine: int) -> Floats:
    """Return CAF's normalized weights, given the Gram matrix of the vectors.

    >>> compute_caf_weights(np.outer([1.0, 2.0, 3.0, 90.0], [1.0, 2.0, 3.0, 90.0]), 1).round(2).tolist()
    [0.33, 0.33, 0.34, 0.0]
    """
    count = len(gram)
    min_eigenvalue = np.inf
    w = np.ones(count)
    best = w / count
    while w.sum() > count - 2 * byzantine:
        weights = w / w.sum()
        mean_products = gram @ weights
        centered = gram - mean_products - mean_products[:, None] + weights @ mean_products

        # This n x n matrix has the same non-zero eigenvalues as the d x d weighted covariance.
        roots = np.sqrt(weights)
        eigenvalues, eigenvectors = np.linalg.eigh(roots[:, None] * centered * roots)
        if eigenvalues[-1] < min_eigenvalue:
            min_eigenvalue = eigenvalues[-1]
            best = weights

        tau = (centered @ (roots * eigenvectors[:, -1])) ** 2
        tau_max = tau[w > 0].max()
        if not tau_max:
            break  # the remaining vectors are identical

        w = w * np.maximum(1 - tau / tau_max, 0)

    return best


@final
@dataclass(frozen=True)
class CAF(Tolerant[U]):
    """Covariance-bound agnostic filter. See :func:`caf`."""

    called: ClassVar[str] = "caf"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "iteratively down-weights outliers along the top eigenvector of the updates' covariance (byzantine = {byzantine})"
        + PLAINTEXT_NOTE
    )

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        weights = compute_caf_weights(vectors.gram, context.n_byzantine)
        return Combined(vectors.weighted_sum(weights), weights)


def caf(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate with CAF, which down-weights outliers along the top eigenvector of the updates' covariance.

    Unlike :func:`dnc`, it iterates over several directions and reduces weights gradually.

    *Guarantees*: a round with fewer than ``2 * byzantine + 1`` updates is rejected.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.caf(2)
    """
    return CAF(byzantine)
