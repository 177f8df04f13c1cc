"""The setup of horizontal GBDT: the bin edges, the base score and the fixed-point units, from sums over all clients.

A client answers each :class:`~hansa.horizontal.gbdt.tasks.BinTask` with

    rows, rows with a weight other than 1
    sum w, and sum w per class or (sum w y, sum w |y - centre|)      in limbs, whatever their magnitude
    rows and, if asked, sum w up to each threshold
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.aggregation.statistics.wide_sums import LIMBS, from_limbs, sum_to_limbs
from hansa.core.examples import Examples
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError, RunError
from hansa.horizontal.gbdt.tasks import BinTask
from hansa.horizontal.gbdt.value_grid import ValueGrid, make_first_thresholds
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.boosted_trees import BoostedTrees, get_weights
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import PRECISION
from hansa.learners.boosting.losses import LOSSES, compute_log_mean

TIME_BINS: Final = 256
"""The number of bins of survival times. Times in one bin count as tied."""
SETUP_KEYS: Final = ("setup/scalars", "setup/times", "setup/bin rows")
_MAX: Final = float(np.finfo(np.float64).max)
_SUM_BITS: Final = 40
"""The fixed-point size of a sum over all rows at the start of training; it may grow to 52 bits."""
_MAX_ROUNDS: Final = 40
"""Ends a search that inconsistent counts would prolong."""
_SEARCHES_TARGET: Final = ("absolute_error", "cox")


@final
@dataclass(frozen=True)
class Setup:
    """What the server keeps of the setup, besides the model.

    Args:
        hessian_step: the fixed-point unit of the Hessians.
        weight: the total weight of all rows.
        spread: the mean absolute deviation of numeric targets, or 1.
        times: with the Cox loss, the upper edge of each time bin.
        bin_rows: the pooled number of rows per feature and bin, shape (columns, bins).
    """

    hessian_step: float
    weight: float
    spread: float
    times: Tensor
    bin_rows: Tensor

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the entries that store it in the server's checkpoint."""
        scalars = Tensor(np.array([self.hessian_step, self.weight, self.spread]))
        return dict(zip(SETUP_KEYS, (scalars, self.times, self.bin_rows), strict=True))

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> Setup | None:
        """Invert :meth:`to_tensors`; return None if the entries are absent."""
        if SETUP_KEYS[0] not in tensors:
            return None
        scalars, times, bin_rows = (tensors[key] for key in SETUP_KEYS)
        hessian_step, weight, spread = scalars.array.tolist()
        return Setup(hessian_step, weight, spread, times, bin_rows)


def count_for_binning(learner: BoostedTrees, data: Examples, task: BinTask) -> Array:
    """Return a client's answer to a round of the search."""
    y = learner.targets(task.outputs, data)
    weights = get_weights(data)
    columns = list(data.x.T)

    if learner.numbers:
        targets = [sum_to_limbs(weights * values) for values in (y, np.abs(y - task.centre))]
    else:
        targets = [sum_to_limbs(weights, y, max(task.outputs, 2))]

    if learner.loss in _SEARCHES_TARGET:
        columns.append(np.abs(y) if learner.loss == "cox" else y)

    if len(columns) != len(task.ends.array):
        raise MessageError(f"a search in {len(task.ends.array)} columns, and this party has {len(columns)}")

    integer_weights = np.rint(weights / task.weight_step) if task.weight_step else None
    column_thresholds = np.split(task.thresholds.array, task.ends.array[:-1])
    counts = [
        count_up_to(column, thresholds, integer_weights)
        for column, thresholds in zip(columns, column_thresholds, strict=True)
        if len(thresholds)
    ]

    row_counts = np.array([len(y), (weights != 1).sum()])
    parts = [row_counts, sum_to_limbs(weights), *targets, *counts]
    return np.concatenate([part.ravel() for part in parts]).astype(np.float64)


def count_up_to(column: Array, thresholds: Array, weights: Array | None) -> Array:
    """Return the number of values up to each threshold and, if given, their integer weight; shape (thresholds, 1 or 2).

    NaN is never counted, and infinities count as the extreme finite values.
    """
    # Sorting the column is several times faster than a binary search for each of its values.
    order = None if weights is None else np.argsort(column)
    values = (np.sort(column) if order is None else column[order]).astype(np.float64, copy=False)
    ranks = np.searchsorted(np.clip(values, -_MAX, _MAX, out=values), thresholds, side="right")
    if weights is None:
        return ranks[:, None]

    cumulative_weights = np.append(0.0, weights[order].cumsum())
    return np.stack([ranks, cumulative_weights[ranks]], axis=1)


@final
class BinSearch:
    """The server's side of the setup: it sends :meth:`make_task_fields` and passes the sum to :meth:`update`."""

    def __init__(self, learner: BoostedTrees, model: Trees) -> None:
        self._learner = learner
        self._model = model
        self._columns = len(model.bins.edges)
        self._rounds = 0

        # The next thresholds and the grid of each feature, and then of the target if the loss needs its quantiles.
        n_searched = self._columns + 1 if learner.loss in _SEARCHES_TARGET else self._columns
        self._thresholds = [make_first_thresholds()] * n_searched
        self._grids: list[ValueGrid] = []

        # The latest pooled sums. ``_targets`` is the weight of each class, or (sum w y, sum w |y - centre|).
        self._targets: Array = np.zeros(2 if learner.numbers else max(len(model.start), 2))
        self._rows = 0.0
        self._weight = 0.0
        self._centre = 0.0
        self._weight_step = 0.0

    @property
    def done(self) -> bool:
        """Whether the search has ended. Numeric targets need a second round, for their deviations from the mean."""
        min_rounds = 2 if self._learner.numbers else 1
        is_resolved = not any(len(thresholds) for thresholds in self._thresholds)
        return (is_resolved and self._rounds >= min_rounds) or self._rounds >= _MAX_ROUNDS

    @property
    def size(self) -> int:
        """The length of the next answer."""
        n_thresholds = sum(len(thresholds) for thresholds in self._thresholds)
        values_per_threshold = 2 if self._weight_step else 1
        return self._summary_size + n_thresholds * values_per_threshold

    @property
    def _summary_size(self) -> int:
        """The length of the part of an answer that precedes the counts up to each threshold."""
        return 2 + LIMBS * (1 + len(self._targets))

    @property
    def _ends(self) -> Array:
        """The end offset of each column's thresholds."""
        return np.cumsum([len(thresholds) for thresholds in self._thresholds])

    def make_task_fields(self) -> tuple[Tensor, Tensor, int, float, float]:
        """Return the values of the next task's own fields."""
        thresholds = np.concatenate(self._thresholds)
        return Tensor(thresholds), Tensor(self._ends), len(self._model.start), self._centre, self._weight_step

    def update(self, total: Array) -> None:
        """Refine the grids with the sum of the clients' answers.

        Raises:
            RunError: no client has a row.
        """
        row_counts, limbs, counts = np.split(np.rint(total), [2, self._summary_size])
        self._rows, weighted_rows = row_counts
        sums = from_limbs(limbs)
        self._rounds += 1
        self._weight = float(sums[0])
        self._targets = sums[1:]
        if not self._weight > 0:
            raise RunError("the parties have no rows to train on")

        if self._learner.numbers:
            self._centre = float(self._targets[0] / self._weight)

        if weighted_rows and not self._weight_step:  # repeat the first round with weights, now that their unit is known
            self._weight_step = _choose_step(self._weight)
            return

        self._refine_grids(counts)
        self._propose_thresholds()

    def _refine_grids(self, counts: Array) -> None:
        """Add the pooled row count and weight up to each threshold to the grids. Without weights the two are equal."""
        cumulative = counts.reshape(-1, 2) if self._weight_step else np.stack([counts, counts], axis=1)
        answers = list(zip(self._thresholds, np.split(cumulative, self._ends[:-1]), strict=True))
        if self._grids:
            self._grids = [grid.refine(*answer) for grid, answer in zip(self._grids, answers, strict=True)]
        else:
            self._grids = [ValueGrid.begin(*answer) for answer in answers]

    def _propose_thresholds(self) -> None:
        """Choose the thresholds of the next round."""
        feature_grids = self._grids[: self._columns]
        self._thresholds = [grid.propose_thresholds(self._model.bins.count - 1) for grid in feature_grids]
        if self._learner.loss == "cox":
            self._thresholds.append(self._grids[-1].propose_thresholds(TIME_BINS))
        elif self._learner.loss == "absolute_error":
            tolerance = self._targets[1] / self._weight * 2.0**-12 if self._rounds > 1 else 0.0
            self._thresholds.append(self._grids[-1].propose_median_thresholds(tolerance))

    def finish(self) -> tuple[Trees, float, Setup]:
        """Return the model with its bins and base score, the fixed-point unit of the gradients, and the rest."""
        count = self._model.bins.count
        grids = self._grids
        loss = self._learner.loss

        edges = [grid.choose_edges(count - 1) for grid in grids[: self._columns]]
        bin_rows = np.zeros((self._columns, count))
        for rows, grid, column_edges in zip(bin_rows, grids, edges, strict=False):
            # Repeating the last edge adds empty bins up to the full number. The last bin is for missing values.
            filler = column_edges[-1] if len(column_edges) else 0.0
            padded = np.append(column_edges, [filler] * count)[: count - 2]
            rows[:-1] = grid.count_rows(padded)
            rows[-1] = self._rows - rows.sum()

        start, step, hessian_step = self._choose_start_and_steps()
        spread = float(self._targets[1] / self._weight) if self._learner.numbers else 0.0
        times = np.append(grids[-1].choose_edges(TIME_BINS), _MAX) if loss == "cox" else np.zeros(0)
        setup = Setup(
            hessian_step=hessian_step,
            weight=self._weight,
            spread=spread or 1.0,
            times=Tensor(times),
            bin_rows=Tensor(bin_rows),
        )

        return replace(self._model, bins=Bins(count, tuple(edges)), start=start), step, setup

    def _choose_start_and_steps(self) -> tuple[Array, float, float]:
        """Return the base score, and the fixed-point units of the gradients and the Hessians."""
        loss = self._model.loss
        step = _choose_step(self._weight)
        if loss == "squared_error":
            return np.array([self._centre]), _choose_step(self._targets[1] or self._weight), step

        if loss == "poisson":
            start = compute_log_mean(self._centre)
            step = _choose_step(self._weight * math.exp(start[0]))
            return start, step, step

        if loss == "cox":
            return np.array([0.0]), step, step
        if loss == "absolute_error":
            return np.array([self._grids[-1].median]), step, step

        # Classification. The class weights are rescaled to add up to the number of rows.
        class_weights = self._targets * (self._rows / self._weight)
        start = LOSSES[loss].start(np.arange(len(self._targets)), class_weights)
        step = self._weight_step or 2.0**-PRECISION
        return start, step, step


def _choose_step(total: float) -> float:
    """Return the power of 2 in which ``total`` has ``_SUM_BITS`` bits."""
    return math.ldexp(1.0, math.frexp(total)[1] - _SUM_BITS)
