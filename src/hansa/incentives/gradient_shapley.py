"""Gradient-based valuation from the Gram matrix of the updates, without evaluating any model.

With updates u_i, normalized weights p_i and the mean m = sum_i p_i u_i:

    inner_products   p_i <u_i, m>
    cosines          cos(u_i, m), the approximation of the cosine gradient Shapley value (CGSV)

Reference for :func:`cosines`: Xu, Lyu, Ma, Miao, Foo and Low, "Gradient Driven Rewards to Guarantee Fairness in
Collaborative Machine Learning", NeurIPS 2021.
"""

from __future__ import annotations

import numpy as np

from hansa.incentives.exact_shapley import Floats, build_membership_matrix, shapley_from_table


def inner_products(gram: Floats, weights: Floats) -> Floats:
    """Return the inner product of each party's weighted update with the mean, shape (parties,).

    *Guarantees*, up to rounding:

    - The values sum to the squared norm of the mean.
    - They are the Shapley values of the game whose utility is the inner product of a coalition's weighted updates with
      the mean.
    - They are Sybil-proof: a party that splits its examples and its update among several identities gets the same
      total.

    >>> inner_products(np.array([[1.0, 0.0], [0.0, 1.0]]), np.array([3.0, 1.0])).tolist()
    [0.5625, 0.0625]

    Args:
        gram: the Gram matrix of the updates, shape (parties, parties).
        weights: each update's weight in the mean, shape (parties,).
    """
    p = weights / weights.sum()
    return p * (gram @ p)


def cosines(gram: Floats, weights: Floats) -> Floats:
    """Return each update's cosine similarity to the mean, shape (parties,); 0 for a zero update.

    The value ignores an update's norm and its number of examples, so a party that splits into two doubles its total.

    >>> cosines(np.array([[4.0, 0.0], [0.0, 0.0]]), np.array([1.0, 1.0])).tolist()
    [1.0, 0.0]

    Args:
        gram, weights: as for :func:`inner_products`.
    """
    p = weights / weights.sum()
    norm_products = np.sqrt(np.maximum(gram.diagonal(), 0) * max(0.0, p @ gram @ p))
    return np.divide(gram @ p, norm_products, out=np.zeros(len(p)), where=norm_products > 0)


def linear_shapley(slopes: Floats, weights: Floats) -> Floats:
    """Return the exact Shapley values for a utility that is linear in the model, shape (parties,).

    A coalition moves the model by the weighted mean of its updates, so its utility follows from one scalar per party
    and no model has to be built.

    >>> linear_shapley(np.array([1.0, 0.0]), np.array([1.0, 1.0])).tolist()
    [0.75, -0.25]

    Args:
        slopes: each update's inner product with the utility's gradient, shape (parties,). For alignment with the
            round's mean, this is ``gram @ weights / weights.sum()``.
        weights: each update's weight in the mean, shape (parties,).

    Raises:
        ConfigError: there are too many parties.
    """
    members = build_membership_matrix(len(weights))[1:]  # the empty coalition has no mean; its utility is 0
    utilities = (members @ (weights * slopes)) / (members @ weights)
    return shapley_from_table(np.concatenate([[0.0], utilities]))
