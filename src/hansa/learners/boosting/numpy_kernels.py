"""The inner loops of tree growing in NumPy. :mod:`hansa.learners.boosting.kernels` says what they compute.

Each function adds its terms in the order of its compiled counterpart, and breaks ties alike, so both give the same bits. That
is why sums use ``bincount`` and ``accumulate``, which go from left to right, and not ``sum``, which adds pairwise.

On a small table, the number of NumPy calls matters more than their size, so each call covers all leaves and features.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

import numpy as np

from hansa.core.tensor import Array

Cut: TypeAlias = tuple[float, int, int, int, tuple[float, float, float]]
"""A split's gain, feature, last left bin, whether missing values go left, and the sums of the left child."""

_NO_CUT: Final[Cut] = (-np.inf, 0, 0, 0, (0.0, 0.0, 0.0))
_VALUES_PER_PASS: Final = 1 << 15
"""The number of values or bins that are processed together, so that the intermediate arrays stay in the CPU cache."""


def search_edges(edges: Array, values: Array, missing_code: int, codes: Array) -> None:
    """Write to ``codes`` the number of edges below each value, or ``missing_code`` for NaN."""
    codes[:] = np.where(np.isnan(values), missing_code, np.searchsorted(edges, values))


def select_rows(row_leaves: Array, node_slots: Array) -> tuple[Array, Array]:
    """Return the rows whose leaf has a slot that is not negative, and those slots."""
    slots = node_slots.take(row_leaves)
    rows = (slots >= 0).nonzero()[0]
    return rows, slots.take(rows)


def accumulate(codes: Array, columns: Array, rows: Array, slots: Array, grad_hess: Array, histograms: Array) -> bool:
    """Overwrite the ``columns`` of the histograms with those of ``codes``; return False if a code has no bin."""
    n_slots, _, bins, _ = histograms.shape
    terms = grad_hess.take(rows, axis=0).T

    columns_per_pass = max(_VALUES_PER_PASS // len(rows), 1)
    for first in range(0, len(codes), columns_per_pass):
        row_codes = codes[first : first + columns_per_pass].take(rows, axis=1)
        width = len(row_codes)
        if row_codes.max() >= bins:
            return False

        # Each (slot, column, bin) of this pass is numbered, so that one bincount sums a statistic for all of them.
        cells = row_codes.astype(np.intp)
        cells += np.arange(0, width * bins, bins)[:, None]
        if n_slots > 1:
            cells += slots * np.intp(width * bins)

        gradients, hessians = terms[:, None].repeat(width, axis=1).reshape(2, -1)
        for statistic, weights in enumerate((gradients, hessians, None)):
            sums = np.bincount(cells.ravel(), weights, n_slots * width * bins)
            histograms[..., statistic][:, columns[first : first + width]] = sums.reshape(n_slots, width, bins)

    return True


def descend(codes: Array, column: Array, child: Array, left: Array, nodes: Array) -> None:
    """Move each row from its entry of ``nodes`` down to its leaf; the other arguments are the fields of a tree."""
    n_rows = codes.shape[1]
    n_nodes, bins = left.shape
    is_inner = column >= 0
    column_starts = np.maximum(column, 0) * np.intp(n_rows)
    flat_codes = codes.ravel()
    rows = np.arange(n_rows)

    # The left child precedes the right one. A leaf leads to itself, so that all rows can take the same number of steps.
    right_child = np.where(is_inner, child + 1, np.arange(n_nodes))
    current = nodes.astype(np.intp)
    while np.count_nonzero(is_moving := is_inner.take(current)):
        row_codes = flat_codes.take(column_starts.take(current) + rows)
        goes_left = left.take(current * bins + np.minimum(row_codes, bins - 1))
        current = right_child.take(current) - (goes_left & is_moving)
    nodes[:] = current


def scan_cuts(
    histograms: Sequence[Array], totals: Array, allowed: Array, min_rows: float, l2: float, max_step: float
) -> list[Cut]:
    """Return the best cut of each leaf."""
    columns, bins, _ = histograms[0].shape
    if not columns:
        return [_NO_CUT] * len(histograms)

    cuts = []
    leaves_per_pass = max(_VALUES_PER_PASS // (columns * bins), 1)
    with np.errstate(all="ignore"):  # a cut that is not valid may divide by 0
        for first in range(0, len(histograms), leaves_per_pass):
            part = slice(first, first + leaves_per_pass)
            cuts += _scan_together(histograms[part], totals[part], allowed[part], min_rows, l2, max_step)
    return cuts


def _scan_together(
    histograms: Sequence[Array], totals: Array, allowed: Array, min_rows: float, l2: float, max_step: float
) -> list[Cut]:
    """Compute the gain of every cut of some leaves at once, and return the best cut of each."""
    n_leaves = len(histograms)
    columns, bins, _ = histograms[0].shape
    below = np.empty((3, n_leaves, columns, bins - 1))
    missing = np.empty((3, n_leaves, columns))
    for leaf, histogram in enumerate(histograms):
        np.add.accumulate(histogram[:, :-1].transpose(2, 0, 1), axis=2, out=below[:, leaf])
        missing[:, leaf] = histogram[:, -1].T

    # The candidates are ordered by feature, then by the direction of missing values, then by bin. In a feature without
    # missing values, the second direction repeats the first and so never wins.
    left = below[:, :, :, None]
    if np.count_nonzero(missing):
        left = left + missing[..., None, None] * np.array([[0.0], [1.0]])
    directions = left.shape[3]

    gains = _compute_gains(left.reshape(3, n_leaves, -1), totals, min_rows, l2, max_step)
    gains.reshape(n_leaves, columns, -1)[~allowed] = -np.inf

    cuts = []
    for leaf, candidate in enumerate(gains.argmax(axis=1).tolist()):
        gain = gains.item(leaf, candidate)
        column_and_direction, cut = divmod(candidate, bins - 1)
        column, missing_goes_left = divmod(column_and_direction, directions)
        gradient, hessian, rows = (below[:, leaf, column, cut] + missing[:, leaf, column] * missing_goes_left).tolist()
        cuts.append(_NO_CUT if gain == -np.inf else (gain, column, cut, missing_goes_left, (gradient, hessian, rows)))
    return cuts


def _compute_gains(left: Array, totals: Array, min_rows: float, l2: float, max_step: float) -> Array:
    """Return the gain of each cut, or -inf if it is not valid, given the left sums of shape (3, leaves, cuts)."""
    parent = totals.T[..., None]
    right = parent - left
    is_invalid = np.fmin(left[2], right[2]) < min_rows
    is_invalid |= np.fmin(left[1], right[1]) <= 0

    gains = _score_leaves(left, l2, max_step)
    gains += _score_leaves(right, l2, max_step)
    gains -= _score_leaves(parent, l2, max_step)
    gains *= 0.5

    is_invalid |= np.isnan(gains)  # argmax would take NaN for the largest gain
    np.putmask(gains, is_invalid, -np.inf)
    return gains


def _score_leaves(sums: Array, l2: float, max_step: float) -> Array:
    """Return -(2 G w + H w^2) at the best leaf value w within the bound: G^2 / H if the bound does not bind."""
    gradient = sums[0]
    hessian = sums[1] + l2
    scores: Array = gradient * gradient
    scores /= hessian
    if max_step == np.inf:
        return scores

    magnitude = np.abs(gradient)
    bound = max_step * hessian
    return np.where(magnitude > bound, max_step * (2 * magnitude - bound), scores)


def pack_cells(histograms: Array, cells: Array, radix: float, sums: Array) -> None:
    """Write each leaf's total and its ``cells`` to ``sums``. Unless ``radix`` is 0, a Hessian and its count share an entry."""
    n_leaves, columns, bins, _ = histograms.shape
    entries = np.empty((n_leaves, 1 + len(cells), 3)) if radix else sums

    # Each row is in one bin of the first feature. A sum that starts from 0 is never a negative zero.
    entries[:, 0] = np.add.accumulate(histograms[:, 0], axis=1)[:, -1] + 0.0
    entries[:, 1:] = histograms.reshape(n_leaves, columns * bins, 3).take(cells, axis=1)
    if radix:
        sums[..., 0] = entries[..., 0]
        sums[..., 1] = entries[..., 1] * radix + entries[..., 2]


def unpack_cells(sums: Array, cells: Array, radix: float, units: Array, histograms: Array) -> None:
    """Invert :func:`pack_cells`, and multiply by ``units``. A feature's last bin gets the rest of the leaf's total."""
    n_leaves, columns, bins, _ = histograms.shape
    hessians = sums[..., 1]
    counts = sums[..., -1]
    if radix:
        hessians = np.floor(hessians / radix)
        counts = counts - hessians * radix

    flat = histograms.reshape(n_leaves, columns * bins, 3)
    for statistic, values in enumerate((sums[..., 0] * units[0], hessians * units[1], counts)):
        flat[:, cells, statistic] = values[:, 1:]

        terms = np.empty((n_leaves, columns, bins))
        terms[..., 0] = values[:, :1]
        terms[..., 1:] = histograms[..., :-1, statistic]
        histograms[..., -1, statistic] = np.subtract.reduce(terms, axis=2)
