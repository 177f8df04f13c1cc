"""The search for good initial clusters, by splits and merges that need only counts and sums.

Lloyd's algorithm and EM end in the local optimum nearest to their start, and the usual remedy, k-means++, samples rows.
Here each cluster is instead divided into two *halves* by a hyperplane, and the parties send the count and the sum of each
half. Every row is in one half, so the sums have the same sensitivity as those of the clusters. In each round the server

- moves each centroid to the mean of its cluster, and each hyperplane midway between the means of its halves, which is
  2-means within the cluster;
- splits the cluster that gains most, if another cluster is empty, or if merging two others costs less than that.

The gain of a split and the cost of a merge are the change of the sum of squared distances, which for two sets with the
weights a and b and the means m and n is a b |m - n|^2 / (a + b) (Ward, 1963). So every move lowers that sum.

2-means may halve a large cluster and miss a small one beside it. So once no move helps, each hyperplane starts again from
either end of its cluster. The search ends when that finds no move either.

Reference: Ward, "Hierarchical Grouping to Optimize an Objective Function", Journal of the American Statistical
Association 58(301), 1963.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.noise import Noise
from hansa.analytics.query import State
from hansa.core.rng import Key
from hansa.core.tensor import Array

CUT_SHORT: Final = (
    "The search for separate clusters ran out of rounds, so this may be a poor local optimum; raise rounds."
)
"""The remark on a result whose search did not end by itself."""

_ROUNDS_PER_START: Final = 3
_START_OFFSETS: Final = (1.5, -1.5)
"""The hyperplanes' further starts, as multiples of the difference between the halves' means, from the centroid."""
_MIN_GAIN: Final = 1e-12
"""A split must move the centroids by more than rounding does: by this much of their size."""


class CellSums(NamedTuple):
    """A round's totals for each cluster, or for each half, which adds an axis of size 2 after the first.

    Args:
        counts: the numbers of rows; NaN where suppressed.
        weights: the sums of their weights.
        sums: their weighted sums, with a last axis for the columns, each of whose range is rescaled to [-1, 1].
        noise: the DP noise on all of these, if any.
    """

    counts: Array
    weights: Array
    sums: Array
    noise: Noise | None


class _Cells(NamedTuple):
    """The weight and the mean of each cell. The weight is 0 if the cell is empty, suppressed or dominated by noise."""

    weights: Array
    means: Array


def is_searching(state: State) -> bool:
    """Return whether the round's cells are the halves of the clusters."""
    return "normals" in state


def get_cell_shape(state: State) -> tuple[int, ...]:
    """Return the shape of the round's cells."""
    clusters = len(state["centres"])
    return (clusters, 2) if is_searching(state) else (clusters,)


def assign_cells(rows: Array, state: State) -> tuple[Array, Array]:
    """Return the flat index of each row's cell, and the squared distance to its nearest centroid."""
    distances = ((rows[:, None] - state["centres"]) ** 2).sum(axis=2)
    nearest = distances.argmin(axis=1)
    if not is_searching(state):
        return nearest, distances.min(axis=1)

    heights = ((rows - state["anchors"][nearest]) * state["normals"][nearest]).sum(axis=1)
    return 2 * nearest + (heights > 0), distances.min(axis=1)


def continues_search(state: State, rounds: int) -> bool:
    """Return whether the round of ``state`` belongs to the search, in a query with this many rounds."""
    return is_searching(state) or (int(state["round"]) == 0 and _count_search_rounds(rounds) > 1)


def is_cut_short(state: State) -> bool:
    """Return whether the search did not run to its end."""
    return "is_settled" not in state


def keep_outcome(state: State) -> State:
    """Return the entries that later states must carry for :func:`is_cut_short`."""
    return {} if is_cut_short(state) else {"is_settled": state["is_settled"]}


def _count_search_rounds(rounds: int) -> int:
    """Return the most rounds that the search takes. The others refine what it has found."""
    return rounds * 2 // 3


def advance_search(state: State, totals: CellSums, middle: Array, half: Array, *, rounds: int, seed: int) -> State:
    """Return the next round's state, without hyperplanes once the search ends. Round 1 has the sums of whole clusters.

    Args:
        state, totals: the round's state, which has the ``centres`` and the number of the last ``round``, and its totals.
        middle, half: the midpoint and half-width of each column's range, in the units of the centroids.
        rounds, seed: the query's settings.
    """
    round = int(state["round"]) + 1
    result = _take_step(state, totals, middle, half, Key.root(seed).child(f"hyperplanes/{round}"))
    if is_searching(result) and round >= _count_search_rounds(rounds):
        result = {"centres": result["centres"]}
    return {**result, "round": np.array(round)}


def _take_step(state: State, totals: CellSums, middle: Array, half: Array, key: Key) -> State:
    """Return the search's next state.

    The state has the ``centres``, and a point on each hyperplane (``anchors``) with its ``normals``. ``axes`` are the
    differences between the halves' means before the further starts, and ``age`` counts the rounds since the last move.
    """
    centres = state["centres"].copy()
    random_normals = key.generator().normal(size=centres.shape)
    cells = _read_cells(totals, middle, half)
    if not is_searching(state):
        has_rows = cells.weights > 0
        centres[has_rows] = cells.means[has_rows]
        return _make_state(centres, centres, random_normals, random_normals, age=0)

    weights = cells.weights.sum(axis=1)
    has_rows = weights > 0
    weighted_sums = np.einsum("kh,khd->kd", cells.weights, cells.means)
    centres[has_rows] = weighted_sums[has_rows] / weights[has_rows, None]

    # Two halves that are too small to be seen can still be a cluster that is not. A normal of 0 puts all its rows into one
    # half, so the next round decides.
    is_empty = ~has_rows & ~_are_both_halves_hidden(totals)

    can_split = cells.weights.min(axis=1) > 0
    differences = cells.means[:, 1] - cells.means[:, 0]
    normals = np.where(can_split[:, None], differences, random_normals)
    normals[~has_rows] = 0.0
    anchors = np.where(can_split[:, None], cells.means.mean(axis=1), centres)

    gains = _measure_gains(cells, half, totals.noise)
    changed = _move_centres(centres, weights, is_empty, gains, cells.means)
    if changed.any():
        normals[changed] = random_normals[changed]
        return _make_state(centres, centres, normals, normals, age=0)

    age = int(state["age"]) + 1
    axes = normals if age <= _ROUNDS_PER_START else state["axes"]
    finished_starts, rounds_since_start = divmod(age, _ROUNDS_PER_START)
    if finished_starts > len(_START_OFFSETS):
        return {"centres": centres, "is_settled": np.ones(())}

    if rounds_since_start == 0:
        anchors = centres + _START_OFFSETS[finished_starts - 1] * axes
        normals = axes
    return _make_state(centres, anchors, normals, axes, age)


def _make_state(centres: Array, anchors: Array, normals: Array, axes: Array, age: int) -> State:
    return {"centres": centres, "anchors": anchors, "normals": normals, "axes": axes, "age": np.array(age)}


def _read_cells(totals: CellSums, middle: Array, half: Array) -> _Cells:
    has_rows = (np.nan_to_num(totals.counts) > 0.5) & (totals.weights > 0)
    if totals.noise is not None:
        has_rows &= ~totals.noise.dominates(totals.counts)

    means = np.zeros_like(totals.sums)
    means[has_rows] = totals.sums[has_rows] / totals.weights[has_rows, None]
    return _Cells(np.where(has_rows, totals.weights, 0.0), middle + half * means)


def _are_both_halves_hidden(totals: CellSums) -> Array:
    """Return for each cluster whether both halves are suppressed or, under noise, together clearly have rows."""
    if totals.noise is None:
        return np.asarray(np.isnan(totals.counts).all(axis=1))
    return ~totals.noise.dominates(np.nan_to_num(totals.counts).sum(axis=1))


def _measure_ward(weights: Array, other_weights: Array, squared_distances: Array) -> Array:
    """Return by how much merging two sets raises the sum of squared distances; 0 if both are empty."""
    total = weights + other_weights
    cost: Array = weights * other_weights * squared_distances / np.where(total > 0, total, 1.0)
    return cost


def _measure_gains(halves: _Cells, half: Array, noise: Noise | None) -> Array:
    """Return by how much splitting each cluster lowers the sum of squared distances, less what noise could explain."""
    distances = np.linalg.norm(halves.means[:, 1] - halves.means[:, 0], axis=1)
    errors = _MIN_GAIN * (np.abs(halves.means).max(axis=(1, 2)) + half.max())
    if noise is not None:
        # The noise on a mean is at most sqrt(2) std / weight of each half-width. The margin is two standard errors.
        inverse_weights = 1 / np.where(halves.weights > 0, halves.weights, np.inf)
        errors = errors + 2 * noise.std * np.linalg.norm(half) * np.linalg.norm(inverse_weights, axis=1)

    return _measure_ward(halves.weights[:, 0], halves.weights[:, 1], np.maximum(distances - errors, 0.0) ** 2)


def _move_centres(centres: Array, weights: Array, is_empty: Array, gains: Array, half_means: Array) -> Array:
    """Split clusters in the order of their gains, while that pays. Update ``centres``, and return which have changed."""
    costs = _measure_ward(weights[:, None], weights, ((centres[:, None] - centres) ** 2).sum(axis=2))
    np.fill_diagonal(costs, np.inf)
    changed = np.zeros(len(centres), bool)

    for split in np.argsort(-gains, kind="stable"):
        if gains[split] <= 0 or changed[split]:
            continue

        spare = np.flatnonzero(is_empty & ~changed)
        if spare.size:
            freed = spare[0]
        else:
            can_merge = (weights > 0) & ~changed
            can_merge[split] = False
            allowed_costs = np.where(can_merge[:, None] & can_merge, costs, np.inf)
            if allowed_costs.min() >= gains[split]:
                continue

            pair = np.array(np.unravel_index(allowed_costs.argmin(), costs.shape))
            merged, freed = pair
            centres[merged] = np.average(centres[pair], axis=0, weights=weights[pair])
            changed[merged] = True

        centres[[split, freed]] = half_means[split]
        changed[[split, freed]] = True

    return changed
