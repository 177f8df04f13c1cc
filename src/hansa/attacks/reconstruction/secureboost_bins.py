"""Feature reconstruction in SecureBoost: the guest recovers each training row's bin in every feature of a host.

The guest holds the labels, and a host holds features. For each leaf that it may split, the guest sends the leaf's rows
to the host, and receives a histogram over the bins of each of the host's features.

Let Z be the host's one-hot table of bins, and A the membership matrix of all leaves whose histograms the guest has
requested. The row counts of the histograms are C = A Z. The attack minimizes |A^+ (A Z - C)|^2 over non-negative Z by
accelerated projected gradient descent (FISTA). A bin holds few rows, so far fewer leaves than rows suffice.

It reads only the counts. The gradient and Hessian sums would give the guest two more equations per leaf.

Reference: Beck and Teboulle, "A fast iterative shrinkage-thresholding algorithm for linear inverse problems", SIAM
Journal on Imaging Sciences 2(1), 2009.
"""

from __future__ import annotations

import numpy as np

from hansa.core.protocol import View
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.vertical.secureboost.messages import BinSums, Derivatives, Leaves


def observed_histograms(guest: View, host: View) -> tuple[Array, Array]:
    """Return the guest's equations about a host's bins.

    They are the rows of each leaf, bool of shape (leaves, rows), and its row counts, shape (leaves, features, bins).
    Rows are in the order of :meth:`~hansa.vertical.Alignment.sort_training_first`.

    Args:
        guest: the guest's view, recorded during training.
        host: the host's view, from which only the guest's own requests are read.

    Raises:
        DataError: the views hold no histogram.
    """
    # The rows of each leaf whose histogram the guest requested, by round. `Derivatives` starts a tree with its root.
    requests = dict[int, list[Array]]()
    for _, message in host.messages:
        if isinstance(message, Derivatives):
            requests[message.round] = [message.rows.array]
        elif isinstance(message, Leaves):
            requests[message.round] = np.split(message.rows.array, message.ends.array[:-1])

    replies = [message for sender, message in guest.messages if sender == host.party and isinstance(message, BinSums)]
    if not replies:
        raise DataError(f"'{guest.party}' received no histogram from '{host.party}'; record a SecureBoost training")

    leaves = [rows for reply in replies for rows in requests[reply.round]]
    n_rows = 1 + max(rows.max(initial=0) for rows in leaves)
    membership = np.zeros((len(leaves), n_rows), np.bool_)
    for index, rows in enumerate(leaves):
        membership[index, rows] = True

    return membership, np.concatenate([reply.counts.array for reply in replies])


def bin_reconstruction_attack(membership: Array, counts: Array, steps: int = 300) -> Array:
    """Return the estimated bin of each row in each of the host's features, shape (features, rows).

    >>> membership = np.array([[1, 1, 1], [1, 1, 0], [0, 1, 1]], bool)
    >>> counts = np.array([[[2, 1]], [[1, 1]], [[1, 1]]])
    >>> bin_reconstruction_attack(membership, counts).tolist()
    [[0, 1, 0]]

    Args:
        membership, counts: the result of :func:`observed_histograms`.
        steps: the number of FISTA iterations.
    """
    # With the SVD A = U S V^T, the equations A Z = C become V^T Z = S^-1 U^T C, or `basis @ Z = targets`. That basis is
    # orthonormal, so a gradient step of size 1 projects onto their solutions.
    left, singular, basis = np.linalg.svd(membership.astype(np.float64), full_matrices=False)
    rank = int((singular > 1e-8 * singular[0]).sum())
    flat_counts = counts.reshape(len(counts), -1)
    targets = (left[:, :rank].T @ flat_counts / singular[:rank, None]).astype(np.float32)
    basis = basis[:rank].astype(np.float32)

    # The estimate of Z has the shape (rows, features * bins).
    estimate = np.zeros((membership.shape[1], targets.shape[1]), np.float32)
    lookahead = estimate
    for step in range(steps):
        previous = estimate
        gradient = basis.T @ (basis @ lookahead - targets)
        estimate = np.maximum(lookahead - gradient, 0)

        momentum = step / (step + 3)
        lookahead = estimate + momentum * (estimate - previous)

    # A row's bin in a feature is the one with the largest entry.
    bins: Array = estimate.reshape(-1, *counts.shape[1:]).argmax(axis=2).T
    return bins
