"""The two parties' gradients in federated transfer learning, split into what each computes locally and under encryption.

:mod:`hansa.vertical.transfer_learning.protocol` states the loss and its notation: u = tanh(x W) is a party's hidden
representation, y a label in {-1, 1}, and Phi = mean(y u_guest) the translator. Nothing here sends or encrypts anything.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from hansa.core.tensor import Array
from hansa.vertical.transfer_learning.part import TransferPart


@dataclass(frozen=True)
class GradientTerms:
    """A party's inputs to one step, for ``n`` aligned rows and representations of dimension ``width``.

    The gradient of hidden unit k is its ``local_term`` plus a cross term, which is computed under encryption: the sum over
    j of ``factors[k, j]`` times the other party's ``statistics[j, k]``, divided by ``n``.

    Args:
        statistics: the statistics to encrypt for the other party, shape (n + width, width).
        factors: the multipliers of the other party's statistics, shape (width, n + width, weights per hidden unit).
        local_term: the term of the gradient that this party computes locally, shape (features + 1, width).
    """

    statistics: Array
    factors: Array
    local_term: Array


def compute_host_terms(part: TransferPart, x: Array) -> GradientTerms:
    """Return the host's gradient terms from its features of the aligned rows.

    Its gradient is the mean over the rows of ``x * tanh' * (M u - c)``. Only the guest knows the matrix
    ``M = Phi Phi^T / 4 + alignment * I`` and each row's vector ``c = y Phi / 2 + alignment * u_guest``.
    """
    u = part.represent(x)
    columns = part.columns(x)
    jacobian = _compute_jacobian(columns, u)

    # The indices are i for a row, k and l for hidden units, and a for an input column.
    products = np.einsum("il,kia->kla", u, jacobian) / len(x)

    return GradientTerms(
        statistics=np.concatenate([u, u.T @ u]),
        factors=np.concatenate([-jacobian, products], axis=1),
        local_term=np.zeros_like(part.weights.array),
    )


def _compute_jacobian(columns: Array, u: Array) -> Array:
    """Return du_k / dW_k = x (1 - u_k^2) for each hidden unit k and row, shape (width, rows, features + 1)."""
    jacobian: Array = columns * (1 - u.T[..., None] ** 2)
    return jacobian


def compute_translator(u: Array, y: Array) -> Array:
    """Return Phi = mean(y u) for representations of shape (n, width) and labels in {-1, 1}."""
    return (u * y[:, None]).mean(axis=0)


def compute_guest_terms(
    part: TransferPart, x: Array, y: Array, common: Array, targets: Array, alignment: float
) -> GradientTerms:
    """Return the guest's gradient terms.

    Args:
        part: the guest's network.
        x, y: its features and labels (-1 or 1) for all rows except the test rows.
        common: the indices of the aligned rows among them, in aligned order.
        targets: the host's targets for the aligned rows, from :func:`.protocol.blend_targets`.
        alignment: the weight of the alignment loss.
    """
    u = part.represent(x)
    columns = part.columns(x)
    n_aligned = len(common)
    u_aligned = u[common]
    translator = compute_translator(u, y)

    # The guest's statistics are the c of each row and the M in the host's gradient; see compute_host_terms.
    linear = targets[:, None] * translator / 2 + alignment * u_aligned
    quadratic = np.outer(translator, translator) / 4 + alignment * np.eye(len(translator))
    statistics = np.concatenate([linear, n_aligned * quadratic])

    # The guest's weights act on the loss through the translator, and through its aligned representations.
    jacobian = _compute_jacobian(columns, u)
    translator_jacobian = (jacobian * y[:, None]).mean(axis=1)  # dPhi / dW, shape (width, features + 1)
    alignment_jacobian = alignment * jacobian[:, common]  # shape (width, aligned rows, features + 1)

    # The host's statistics are its representations, followed by their Gram matrix.
    representation_factors = -targets[:, None] / 2 * translator_jacobian[:, None] - alignment_jacobian
    gram_factors = translator[:, None] / 4 * translator_jacobian[:, None]
    factors = np.concatenate([representation_factors, gram_factors], axis=1)

    local_term = np.einsum("ik,kia->ak", u_aligned, alignment_jacobian) / n_aligned
    return GradientTerms(statistics, factors, local_term)
