"""A smooth additive model, which is fitted from the gradients and Hessians in each column's bands.

The score of a row is b + f_1(x_1) + ... + f_d(x_d), where each f_j is a line plus a step function of the bands. The fit minimizes

    loss + penalty / 2 * |u|^2,    f_j = B_j u_j

The columns of the basis B_j are a straight line, a step between each two neighbouring bands, and a flag for missing values.
A step is short, so the penalty prefers a line, and bends it only as far as the data demand. This is a P-spline of degree 0
(Eilers and Marx, "Flexible smoothing with B-splines and penalties", Statistical Science 11(2), 1996), with the line added.
Many short steps are needed for a U-shaped effect, so the basis may also have a *bend*: the line's absolute value.
The gradient of a slope is taken as if each row had its band's mean value. That costs a little precision, but no further total.

A level whose bands are withheld keeps its coefficient, because the penalty would otherwise pull all other levels towards that
one. Its totals are those of all people less those of the other levels, and its effect is written into their trees.

Newton's method would need the people in each pair of bands of two columns, who can be very few. The fit therefore uses
L-BFGS (Liu and Nocedal, Mathematical Programming 45, 1989), preconditioned by each column's own Hessian. In a
federation each gradient costs a secure sum, so there is no line search: a step is shortened only if the next gradient shows that it went too far.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.learners.boosting.bands import Bands, StepTrees
from hansa.learners.boosting.grower import Tree

MAX_STEPS: Final = 12
"""The fit ends after this many gradients, even if it has not converged."""
_PENALTY: Final = 10.0
"""In units of a row's mean weight. A column's slope then has a prior standard deviation of 0.3 per standard deviation."""
_ROUGHNESS: Final = 0.5
"""The prior variance of the sum of a column's steps, as a multiple of that of its slope."""
_BEND_SCALE: Final = 0.5
"""The prior standard deviation of a column's bend, as a multiple of that of its slope."""
_INTERCEPT_PENALTY: Final = 1e-6
_MAX_CHANGE: Final = 3.0
"""How far one step may move the scores, as a multiple of the loss's bound on a leaf's value."""
_TOLERANCE: Final = 1e-3
"""The fit has converged if the next step promises less than this share of what all earlier steps have gained."""


class FitState(msgspec.Struct, frozen=True):
    """The state of L-BFGS between two sums. Each point has the shape (outputs, blocks, coefficients).

    Args:
        trial: the point whose gradient the next sum gives.
        point, gradient: the best point so far, and its gradient; None before the first sum.
        moves, changes: each earlier step, and the change of the gradient along it.
        gained: the estimated fall of the objective so far.
        has_converged: whether ``trial`` is close to the minimum.
    """

    trial: Tensor
    point: Tensor | None = None
    gradient: Tensor | None = None
    moves: list[Tensor] = []
    changes: list[Tensor] = []
    gained: float = 0.0
    has_converged: bool = False


@final
class AdditiveModel:
    """The bases and the penalty. There is a block of coefficients for each column, and a last one for the intercept.

    The methods take and return sums and scores by band, in the shape (outputs, columns, bands).

    Args:
        bands: the bands.
        edges: each column's bin edges.
        bin_people: the pooled people in each bin, shape (columns, bins).
        mean_weight: the mean sample weight.
        max_step: the loss's bound on a leaf's value. Newton steps on an exponential would otherwise overflow.
        has_bends: whether each column with a line also has a bend.

    Attributes:
        fine_bands: the bands of one bin each in which a fitted function is constant.
    """

    def __init__(
        self,
        bands: Bands,
        edges: Sequence[Array],
        bin_people: Array,
        mean_weight: float,
        max_step: float,
        *,
        has_bends: bool = False,
    ) -> None:
        self._max_change = _MAX_CHANGE * max_step
        n_columns, width = bands.exists.shape
        n_curves = 2 if has_bends else 1
        self._bases = np.zeros((n_columns + 1, width, width + n_curves))
        curve_offsets = np.zeros((n_curves, *bin_people.shape))
        for column, (of_bin, column_edges, people) in enumerate(zip(bands.of_bin, edges, bin_people, strict=True)):
            basis, curve_offsets[:, column, :-1] = _make_basis(of_bin, column_edges, people, has_bends)
            self._bases[column, : len(basis), : basis.shape[1]] = basis

        self._has_several_bands = bands.counts > 1
        self.fine_bands = bands.refine(bin_people)
        self._step_trees = StepTrees(self.fine_bands, bin_people)
        fine_people = np.maximum(self.fine_bands.add_up(bin_people), 1.0)
        self._containing_bands = np.zeros(self.fine_bands.exists.shape, np.intp)
        columns, filled_bins = np.nonzero(bin_people)
        self._containing_bands[columns, self.fine_bands.of_bin[columns, filled_bins]] = bands.of_bin[
            columns, filled_bins
        ]
        self._fine_offsets = [
            self.fine_bands.split_by_column(self.fine_bands.add_up(bin_people * offsets) / fine_people)
            for offsets in curve_offsets
        ]

        band_people = bands.split_by_column(np.maximum(bands.add_up(bin_people), 1.0))
        self._fine_shares = (
            self.fine_bands.split_by_column(fine_people) / self._spread_to_fine_bands(band_people[None])[0]
        )

        # A reference level is a flag, whose band 1 holds its people and whose band 0 holds those of the other levels.
        self._references = bands.references
        for column, others in bands.references:
            share = 1 - band_people[others, 1].sum() / bin_people[0].sum()
            self._bases[column, :2, 0] = math.sqrt(2) * (np.arange(2) - share)

        # The intercept acts on all bands of one column, and any column's bands hold all rows.
        self._bases[-1, :, 0] = bands.exists[0]

        self._penalties = np.full((n_columns + 1, width + n_curves), _PENALTY * mean_weight)
        self._penalties[-1, 0] = _INTERCEPT_PENALTY * mean_weight

    def start(self, outputs: int) -> FitState:
        """Return the state before the first sum, whose model adds nothing to the base score."""
        return FitState(Tensor(np.zeros((outputs, *self._penalties.shape))))

    def compute_scores(self, point: Array) -> Array:
        """Return what a point adds to the score in each of the :attr:`fine_bands`. The first column carries the intercept."""
        by_block = _multiply(self._bases, point)
        by_band = by_block[:, :-1]
        constant = np.zeros((len(point), 1))
        for column, others in self._references:
            other_score, own_score = by_band[:, column, :1].copy(), by_band[:, column, 1:2].copy()
            by_band[:, others, 1] += other_score - own_score
            by_band[:, column] = 0.0
            constant += own_score
        by_band[:, 0] += by_block[:, -1] + constant

        # The line and the bend come first in a basis, and go on changing within a band.
        scores = self._spread_to_fine_bands(by_band)
        for curve, offsets in enumerate(self._fine_offsets):
            scores += point[:, :-1, curve, None] * offsets
        return scores

    def make_trees(self, point: Array, hessians: Array) -> list[Tree]:
        """Return a point as trees on single columns, which take the outputs in turn. The Hessians give their covers."""
        scores = self.compute_scores(point)
        fine_hessians = self._spread_to_fine_bands(hessians) * self._fine_shares

        # The first column carries the intercept, so it needs its tree even if it is constant.
        columns = [0, *(1 + np.flatnonzero(self._has_several_bands[1:])).tolist()]
        trees = {
            (column, output): self._step_trees.make(column, scores[output, column], fine_hessians[output, column])
            for column in columns
            for output in range(len(point))
        }

        for _, others in self._references:
            for output in range(len(point)):
                level_trees = [trees[column, output] for column in others.tolist()]
                _share_gain(level_trees, scores[output, others], fine_hessians[output, others])
        return list(trees.values())

    def _spread_to_fine_bands(self, by_band: Array) -> Array:
        return np.take_along_axis(by_band, self._containing_bands[None], axis=2)

    def advance(self, state: FitState, gradients: Array, hessians: Array, *, is_last: bool = False) -> FitState:
        """Return the next state, given the sums at ``state.trial``. With ``is_last``, no further sum will check it."""
        trial = state.trial.array
        gradient = self._project(gradients) + self._penalties * trial
        inverses = self._invert_blocks(hessians)

        if state.point is None or state.gradient is None:
            # Each block's Newton step ignores the others, so together they overshoot if columns are correlated. Their mean
            # never does, but is needlessly short if a later step can correct the error.
            n_columns = gradients.shape[1]
            divisor = n_columns if is_last else math.sqrt(n_columns)
            step = self._limit(-_multiply(inverses, gradient) / divisor)
            return FitState(Tensor(trial + step), Tensor(trial), Tensor(gradient))

        point = state.point.array
        move = trial - point
        slope_before = np.vdot(state.gradient.array, move)
        slope_after = np.vdot(gradient, move)

        moves = state.moves
        changes = state.changes
        if slope_after > slope_before:
            moves = [*moves, Tensor(move)]
            changes = [*changes, Tensor(gradient - state.gradient.array)]

        # The trapezoidal rule estimates the objective's fall from the two slopes.
        fall = float(-(slope_before + slope_after) / 2)
        if fall < 0:
            fraction = slope_before / (slope_before - slope_after)
            return msgspec.structs.replace(state, trial=Tensor(point + fraction * move), moves=moves, changes=changes)

        full_step = -_apply_inverse_hessian(gradient, moves, changes, inverses)
        step = self._limit(full_step)
        gained = state.gained + fall
        promised = float(-np.vdot(gradient, full_step) / 2)
        has_converged = promised <= _TOLERANCE * gained
        return FitState(Tensor(trial + step), Tensor(trial), Tensor(gradient), moves, changes, gained, has_converged)

    def _limit(self, step: Array) -> Array:
        """Shorten a step until the columns' largest changes of the score have a small enough Euclidean norm."""
        change = float(np.linalg.norm(np.abs(_multiply(self._bases, step)).max(axis=2)))
        return step if change <= self._max_change else step * (self._max_change / change)

    def fit_columns_apart(self, gradients: Array, hessians: Array) -> tuple[Array, Array]:
        """Return each column's own smoothed Newton step by band, and the fall of the loss that each promises."""
        gradient = self._project(gradients)
        step = -_multiply(self._invert_blocks(hessians), gradient)
        for reference in self._references:  # it has no tree of its own
            step[:, reference.column] = 0.0

        scores = np.clip(_multiply(self._bases, step)[:, :-1], -self._max_change, self._max_change)
        promised = -(gradient * step).sum(axis=2)[:, :-1] / 2
        return scores, promised

    def _project(self, gradients: Array) -> Array:
        """Return the loss's gradient with respect to the coefficients."""
        projected: Array = (self._list_block_sums(gradients)[..., None, :] @ self._bases)[..., 0, :]
        return projected

    def _invert_blocks(self, hessians: Array) -> Array:
        """Return the inverse of each block's own Hessian, with the penalty."""
        weighted_bases = np.maximum(self._list_block_sums(hessians), 0.0)[..., None] * self._bases
        blocks = self._bases.swapaxes(1, 2) @ weighted_bases
        blocks += self._penalties[..., None] * np.eye(self._penalties.shape[1])
        return np.linalg.inv(blocks)

    def _list_block_sums(self, sums: Array) -> Array:
        """Return the sums for each block, given those for each column. The intercept's block has the first column's."""
        by_block = np.concatenate([sums, sums[:, :1]], axis=1)
        for column, others in self._references:
            of_others = sums[:, others, 1].sum(axis=1)
            by_block[:, column, 0] = of_others
            by_block[:, column, 1] = sums[:, column, 0] - of_others
        return by_block


def _share_gain(level_trees: Sequence[Tree], scores: Array, hessians: Array) -> None:
    """Scale the gains of a categorical column's trees in place, so that they add up to the gain of its whole effect.

    The levels exclude each other, so the sum of their own gains would depend on which level is the reference.

    Args:
        level_trees: the tree of each level but the reference.
        scores, hessians: by level and band. Band 1 holds a level's people, and band 0 all others.
    """
    summed_gain = sum(tree.gain[0] for tree in level_trees)
    if not summed_gain > 0:
        return

    effects = scores[:, 1] - scores[:, 0]
    level_hessians = hessians[:, 1]
    total_hessian = hessians[0].sum()
    whole_gain = (level_hessians @ effects**2 - (level_hessians @ effects) ** 2 / total_hessian) / 2
    for tree in level_trees:
        tree.gain[0] *= max(whole_gain, 0.0) / summed_gain


def _multiply(blocks: Array, vector: Array) -> Array:
    product: Array = (blocks @ vector[..., None])[..., 0]
    return product


def _apply_inverse_hessian(
    gradient: Array, moves: Sequence[Tensor], changes: Sequence[Tensor], inverses: Array
) -> Array:
    """Multiply a gradient by L-BFGS's estimate of the inverse Hessian, with the two-loop recursion."""
    pairs = [(move.array, change.array) for move, change in zip(moves, changes, strict=True)]

    remainder = gradient.copy()
    coefficients = []
    for move, change in reversed(pairs):
        coefficient = np.vdot(move, remainder) / np.vdot(move, change)
        remainder -= coefficient * change
        coefficients.append(coefficient)

    result = _multiply(inverses, remainder)
    if pairs:
        move, change = pairs[-1]
        result *= np.vdot(move, change) / np.vdot(change, _multiply(inverses, change))

    for (move, change), coefficient in zip(pairs, reversed(coefficients), strict=True):
        result += move * (coefficient - np.vdot(change, result) / np.vdot(move, change))
    return result


def _make_basis(of_bin: Array, edges: Array, bin_people: Array, has_bend: bool) -> tuple[Array, Array]:
    """Return one column's basis, and how far each curve at each bin of values lies from that at the bin's band.

    The curves are the line and any bend. The basis has a row for each band. Each of its functions has the mean 0 over the
    people, and the curves come first.
    """
    band_people = np.bincount(of_bin, bin_people)
    n_bands = len(band_people)
    n_value_bands = int(of_bin[-2]) + 1

    bands = np.arange(n_bands)[:, None]
    is_value = bands < n_value_bands
    steps = 1.0 * (is_value & (bands >= np.arange(1, n_value_bands)))

    # A flag has a single step, which needs no line beside it.
    curve_offsets = np.zeros((1 + has_bend, len(of_bin) - 1))
    if n_value_bands <= 2:
        value_functions = math.sqrt(2) * steps
    else:
        value_bands = of_bin[:-1]
        value_people = bin_people[:-1]
        bin_curves = [_standardize_centres(edges, value_people)]
        if has_bend:
            bin_curves.append(_BEND_SCALE * _standardize(np.abs(bin_curves[0]), value_people))

        functions = []
        for bin_curve, offsets in zip(bin_curves, curve_offsets, strict=True):
            band_curve = np.bincount(value_bands, value_people * bin_curve) / np.bincount(value_bands, value_people)
            offsets[:] = bin_curve - band_curve[value_bands]
            functions.append(np.pad(band_curve, (0, n_bands - n_value_bands))[:, None])
        value_functions = np.hstack([*functions, math.sqrt(_ROUGHNESS / (n_value_bands - 1)) * steps])

    # Missing values begin with the mean effect of the values, from which their own flag moves them.
    value_means = np.average(value_functions[:n_value_bands], axis=0, weights=band_people[:n_value_bands])
    missing_flag = 1.0 * ~is_value
    centred_flag = missing_flag - band_people @ missing_flag / band_people.sum()
    return np.hstack([(value_functions - value_means) * is_value, centred_flag]), curve_offsets


def _standardize_centres(edges: Array, bin_people: Array) -> Array:
    """Return the middle of each bin of values, in standard deviations from the column's mean."""
    # The outer bins have only one edge, which then stands for their values. Scaling first keeps huge values finite.
    scaled_edges = edges / np.abs(edges).max()
    bounds = np.pad(scaled_edges, (1, len(bin_people) - len(edges)), mode="edge")
    centres = (bounds[:-1] + bounds[1:]) / 2
    return _standardize(centres, bin_people)


def _standardize(values: Array, bin_people: Array) -> Array:
    """Return a value of each bin in standard deviations from its mean over the people."""
    deviations = values - np.average(values, weights=bin_people)
    standardized: Array = deviations / (math.sqrt(np.average(deviations**2, weights=bin_people)) or 1.0)
    return standardized
