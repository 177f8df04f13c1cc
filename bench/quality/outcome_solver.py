"""Solves the numbers of events in overlapping groups for each person's binary outcome.

The totals are linear equations ``A y = b`` in the outcomes ``y``. There are usually fewer equations than people, but each
outcome is 0 or 1, and a model gives it a prior. The solver is expectation propagation (Minka, "Expectation propagation for
approximate Bayesian inference", UAI 2001), which stands in for each binary prior with a normal one, and repeats two steps:

1. Condition the normal priors on the equations. With the stand-ins' means m and variances v, let Q be an orthonormal basis
   of the columns of ``(A sqrt(v))^T``. A person's *leverage* h is the squared length of her row of Q, and her mean moves by
   some d. The equations and all other people then say that her outcome is m + d / h, with the precision h / (v (1 - h)).
2. Combine that evidence with her binary prior, and choose the stand-in that would give the same mean and variance.

Unlike the paper, it updates all people at once, and so needs damping.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

_MAX_ITERATIONS: Final = 40
_DAMPING: Final = 0.6
"""The share of a step that is taken."""
_MIN_PRIOR: Final = 0.01
"""The model can be wrong about anybody, so no outcome is ruled out in advance."""
_MIN_VARIANCE: Final = 1e-7
_MAX_VARIANCE: Final = 1.0
"""A stand-in's variance would be negative for a person whose prior and evidence disagree. It gets this one instead."""


def solve_outcomes(groups: Array, events: Array, prior: Array) -> Array:
    """Return the likeliest outcome of each person, as booleans.

    Args:
        groups: whether each person is in each group, shape (groups, people).
        events: the exact number of events in each group.
        prior: each person's probability of the event.
    """
    from scipy.special import expit, logit

    matrix, totals = _reduce_equations(groups, events)

    prior = np.clip(prior, _MIN_PRIOR, 1 - _MIN_PRIOR)
    mean = prior
    variance = prior * (1 - prior)

    for _ in range(_MAX_ITERATIONS):
        estimate, precision = _weigh_equations(matrix, totals, mean, variance)
        probability = expit(logit(prior) + precision * (estimate - 0.5))
        guess: Array = probability > 0.5
        if np.array_equal(matrix @ guess, totals):
            break

        # The stand-in is the posterior divided by the evidence, so their precisions subtract.
        posterior_variance = np.maximum(probability * (1 - probability), _MIN_VARIANCE)
        matched_variance = 1 / np.maximum(1 / posterior_variance - precision, 1 / _MAX_VARIANCE)
        matched_mean = probability - (estimate - probability) * precision * matched_variance

        mean = mean + _DAMPING * (matched_mean - mean)
        variance = variance + _DAMPING * (matched_variance - variance)

    return guess


def _reduce_equations(groups: Array, events: Array) -> tuple[Array, Array]:
    """Return independent equations with the same solutions, which a pivoted Cholesky factorization selects."""
    from scipy.linalg.lapack import dpstrf
    from scipy.sparse import csr_array

    members = csr_array(groups).astype(np.float64)
    if len(groups) > groups.shape[1]:
        # The normal equations are then fewer, and their coefficients are whole numbers too.
        matrix = gram = (members.T @ members).toarray()
        totals = members.T @ events
    else:
        matrix = members.toarray()
        gram = matrix @ matrix.T
        totals = events

    _, pivots, rank, _ = dpstrf(gram, tol=1e-6)
    independent = pivots[:rank] - 1  # LAPACK counts from 1
    return matrix[independent], totals[independent]


def _weigh_equations(matrix: Array, totals: Array, mean: Array, variance: Array) -> tuple[Array, Array]:
    """Return what the equations and the others' stand-ins say about each outcome, as an estimate and its precision."""
    from scipy.linalg import qr, solve_triangular

    deviation = np.sqrt(variance)
    basis, triangle = qr((matrix * deviation).T, mode="economic")
    leverage = np.clip(np.square(basis).sum(axis=1), 1e-12, 1 - 1e-9)

    shortfall = totals - matrix @ mean
    shift = deviation * (basis @ solve_triangular(triangle, shortfall, trans="T"))
    return mean + shift / leverage, leverage / (variance * (1 - leverage))
