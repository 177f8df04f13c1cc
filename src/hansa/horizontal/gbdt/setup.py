"""The setup of horizontal GBDT: the bin edges, the base score and the fixed-point units, from sums over all clients.

The search for bin edges takes several rounds. In each, the server (:class:`BinSearch`) proposes thresholds for every
column, and learns how many of all rows lie below them; :mod:`~hansa.horizontal.gbdt.value_grid` chooses the next ones.

With sample weights w and targets y, a client answers each :class:`~hansa.horizontal.gbdt.tasks.BinTask` with one vector
of three parts:

1. its number of rows, and of rows with a weight other than 1;
2. sum w, followed by sum w per class, by sum w y and sum w |y - centre| for numeric targets, or by the weighted time
   at risk and events for survival times. These can have any magnitude, so each is split into *limbs* (:mod:`~hansa.aggregation.statistics.wide_sums`);
3. for each threshold, the number of rows up to it and, if the task asks for it, their sum w.

A *step* is a fixed-point unit: a power of 2 to whose multiples the clients round, so that their sums are exact.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, NamedTuple, final

import numpy as np

from hansa.aggregation.statistics.wide_sums import LIMBS, from_limbs, sum_to_limbs
from hansa.core.disclosure import DisclosureError
from hansa.core.examples import Examples
from hansa.core.horizon import guess_horizon
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError, RunError
from hansa.horizontal.gbdt.pooled_checks import merge_small_bins
from hansa.horizontal.gbdt.site_checks import SiteChecks
from hansa.horizontal.gbdt.tasks import BinTask
from hansa.horizontal.gbdt.value_grid import INDICATOR_THRESHOLDS, ValueGrid, make_first_thresholds
from hansa.learners import survival
from hansa.learners.boosting.binning import Bins, iterate_blocks
from hansa.learners.boosting.boosted_trees import BoostedTrees, get_weights
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import PRECISION
from hansa.learners.boosting.losses import LOSSES, compute_log_mean

SETUP_KEYS: Final = ("setup/scalars", "setup/bin rows")
_TIME_BINS: Final = 20
"""The number of bins of the times of follow-up, from which a horizon is guessed if the plan states none."""
_MAX_FLOAT: Final = float(np.finfo(np.float64).max)
_SUM_BITS: Final = 40
"""The fixed-point size of a sum over all rows at the start of training; it may grow to 52 bits."""
_MAX_ROUNDS: Final = 40
"""Ends a search that inconsistent counts would prolong."""
_WIDE_TABLE: Final = 32
"""From this many features on, it pays to spend a round on finding the indicators."""
_COLUMN_GROUPS: Final = 8
"""The number of parts in which a client copies its table to count its values."""
_SMALL_COPY_BYTES: Final = 16 << 20
"""The size up to which a part may hold more columns than that."""
_MAX_SORTED_BYTES: Final = 64 << 20
"""The memory in which a client keeps sorted columns between the rounds of the search. It sorts the others in each round."""
_ROW_COUNTS: Final = 2
"""The length of an answer's first part."""
_MEDIAN_TOLERANCE: Final = 2.0**-12
"""The resolution of the median target, as a fraction of the targets' mean absolute deviation."""


@final
@dataclass(frozen=True)
class Setup:
    """What the server keeps of the setup, besides the model.

    Args:
        hessian_step: the fixed-point unit of the Hessians.
        weight: the total weight of all rows.
        spread: the mean absolute deviation of numeric targets, or 1.
        bin_rows: the pooled number of rows per feature and bin, shape (columns, bins).
    """

    hessian_step: float
    weight: float
    spread: float
    bin_rows: Tensor

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the entries that store it in the server's checkpoint."""
        scalars = Tensor(np.array([self.hessian_step, self.weight, self.spread]))
        return dict(zip(SETUP_KEYS, (scalars, self.bin_rows), strict=True))

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> Setup | None:
        """Invert :meth:`to_tensors`; return None if the entries are absent."""
        if SETUP_KEYS[0] not in tensors:
            return None
        scalars, bin_rows = (tensors[key] for key in SETUP_KEYS)
        hessian_step, weight, spread = scalars.array.tolist()
        return Setup(hessian_step, weight, spread, bin_rows)


class SortedColumn(NamedTuple):
    """A column's values in ascending order and, if its rows have integer weights, the weight before each and in total."""

    values: Array
    cumulative_weights: Array | None

    @staticmethod
    def of(column: Array, weights: Array | None) -> SortedColumn:
        """Sort a column, which is several times faster than a binary search for each of its values."""
        if weights is None:
            return SortedColumn(np.sort(column), None)

        order = np.argsort(column)
        return SortedColumn(column[order], np.append(0.0, weights[order].cumsum()))

    @property
    def nbytes(self) -> int:
        """The size of both arrays."""
        return sum(array.nbytes for array in self if array is not None)

    def count_up_to(self, thresholds: Array) -> Array:
        """Return the number of values up to each threshold and, if given, their weight; shape (thresholds, 1 or 2).

        NaN is never counted, and infinities count as the extreme finite values.
        """
        values = self.values.astype(np.float64)
        ranks = np.searchsorted(np.clip(values, -_MAX_FLOAT, _MAX_FLOAT, out=values), thresholds, side="right")
        if self.cumulative_weights is None:
            return ranks[:, None]
        return np.stack([ranks, self.cumulative_weights[ranks]], axis=1)


def _searches_target(learner: BoostedTrees) -> bool:
    """Return whether the setup needs quantiles of the target, which is then searched as a column after the features."""
    return learner.loss == "absolute_error" or learner.guesses_horizon


def _list_survival_terms(learner: BoostedTrees, y: Array, n_outputs: int) -> Array:
    """Return each row's time at risk and its events. Until a horizon is guessed, all follow-up counts, in its own unit."""
    if learner.guesses_horizon:
        return np.column_stack([np.abs(y), y > 0])
    return survival.count_events_and_time(survival.read_follow_up(y, n_outputs), n_outputs)


def count_for_binning(
    learner: BoostedTrees,
    data: Examples,
    task: BinTask,
    checks: SiteChecks | None = None,
    sorted_columns: dict[int, SortedColumn] | None = None,
) -> Array:
    """Return a client's answer to a round of the search, under the ``checks`` of its node.

    ``sorted_columns`` keeps columns, by their index, for later rounds with the same loss, checks and weight step.
    """
    if checks is not None:
        data = checks.select_for_binning(data, has_classes=not learner.numbers)

    def coarsen(values: Array) -> Array:
        return values if checks is None else checks.coarsen(values, persons=None)  # each person has one row left

    y = learner.targets(task.outputs, data)
    weights = get_weights(data)

    if learner.loss == "survival":
        times, *events_by_cause = _list_survival_terms(learner, y, task.outputs).T
        if checks is not None and checks.is_local:  # like a small class, a few events stay out of the base score
            events_by_cause = [events * (events.sum() >= checks.min_rows) for events in events_by_cause]
        target_sums = [sum_to_limbs(weights * terms) for terms in (times, *events_by_cause)]
    elif learner.numbers:
        # The server chooses the centre, and could find each exact target where the sum of the deviations bends.
        target_sums = [sum_to_limbs(weights * values) for values in (y, np.abs(coarsen(y) - task.centre))]
    else:
        target_sums = [sum_to_limbs(weights, y, max(task.outputs, 2))]

    table, _ = data.base
    n_columns = table.shape[1] + _searches_target(learner)
    if n_columns != len(task.ends.array):
        raise MessageError(f"a search in {len(task.ends.array)} columns, and this party has {n_columns}")

    # ``data.x`` would copy the whole table, and a single column would use only a few bytes of each cache line.
    small_width = _SMALL_COPY_BYTES // max(len(data) * table.dtype.itemsize, 1)
    width = max(math.ceil(table.shape[1] / _COLUMN_GROUPS), small_width)
    if not isinstance(
        table, np.ndarray
    ):  # a lazy table stores each column by itself, so a group would only take memory
        width = 1

    @lru_cache(maxsize=1)
    def read_group(group: int) -> Array:
        return _transpose(table[:, group * width : (group + 1) * width], data.rows)

    def read_column(index: int) -> Array:
        if index == table.shape[1]:
            return np.abs(y) if learner.guesses_horizon else y  # a censored time is negative
        return read_group(index // width)[index % width]

    integer_weights = np.rint(weights / task.weight_step) if task.weight_step else None
    column_thresholds = np.split(task.thresholds.array, task.ends.array[:-1])
    kept = {} if sorted_columns is None else sorted_columns
    counts = []
    for index, thresholds in enumerate(column_thresholds):
        if not len(thresholds):
            continue

        column = kept.get(index) or SortedColumn.of(coarsen(read_column(index)), integer_weights)
        counts.append(column.count_up_to(thresholds))
        if (len(kept) + 1) * column.nbytes <= _MAX_SORTED_BYTES:
            kept[index] = column

    row_counts = np.array([len(y), (weights != 1).sum()])
    parts = [row_counts, sum_to_limbs(weights), *target_sums, *counts]
    return np.concatenate([part.ravel() for part in parts]).astype(np.float64)


def _transpose(table: Array, rows: Array | None) -> Array:
    """Return a contiguous ``table[rows].T``. It is copied in blocks, which stay in the CPU cache while they are turned."""
    columns = np.empty((table.shape[1], len(table if rows is None else rows)), table.dtype)
    start = 0
    for block in iterate_blocks(table, rows):
        columns[:, start : start + len(block)] = block.T
        start += len(block)
    return columns


class BinTaskFields(NamedTuple):
    """The fields that :class:`~hansa.horizontal.gbdt.tasks.BinTask` adds to those of every request, in their order."""

    thresholds: Tensor
    ends: Tensor
    outputs: int
    centre: float
    weight_step: float


@final
class BinSearch:
    """The server's side of the setup.

    Until the search is :attr:`done`, the server sends a task with :meth:`make_task_fields`, and passes the sum of the
    answers to :meth:`update`. It then calls :meth:`finish`. Unless ``tail_rows`` is 0, each feature's outer bins narrow
    down to that number of rows.
    """

    def __init__(self, learner: BoostedTrees, model: Trees, *, tail_rows: int = 0) -> None:
        self._tail_rows = tail_rows
        self._learner = learner
        self._model = model
        self._columns = len(model.bins.edges)
        self._rounds = 0
        self.merged_columns = 0

        # The next thresholds and the grid of each feature, and then of the target if the loss needs its quantiles.
        first = INDICATOR_THRESHOLDS if self._columns >= _WIDE_TABLE else make_first_thresholds()
        self._thresholds = [first] * self._columns
        if _searches_target(learner):
            self._thresholds.append(make_first_thresholds())
        self._grids: dict[int, ValueGrid] = {}

        # These are the latest pooled sums. The module's docstring says what ``_target_sums`` holds.
        n_target_sums = 2 + learner.competing_event if learner.numbers else max(len(model.start), 2)
        self._target_sums: Array = np.zeros(n_target_sums)
        self._rows = 0.0
        self._weight = 0.0

        # The next task carries these, which follow from the sums so far.
        self._centre = 0.0  # the mean of numeric targets
        self._weight_step = 0.0  # it stays 0 unless some row has a sample weight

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
        return _ROW_COUNTS + LIMBS * (1 + len(self._target_sums))

    @property
    def _value_bins(self) -> int:
        """The number of bins for a feature's values. The model reserves ``max_bins`` before the rows are counted."""
        reserved = self._model.bins.count - 1
        if not self._learner.adaptive_bins:
            return reserved
        return min(reserved, self._learner.count_value_bins(int(self._rows)))

    @property
    def _mean_deviation(self) -> float:
        """The mean absolute deviation of numeric targets. It is from their mean only from the second round on."""
        return float(self._target_sums[1] / self._weight)

    @property
    def _target_grid(self) -> ValueGrid:
        """The grid of the target, which exists only if the search includes it."""
        return self._grids[self._columns]

    @property
    def _ends(self) -> Array:
        """The end offset of each column's thresholds."""
        return np.cumsum([len(thresholds) for thresholds in self._thresholds])

    def make_task_fields(self) -> BinTaskFields:
        """Return the values of the next task's own fields."""
        return BinTaskFields(
            thresholds=Tensor(np.concatenate(self._thresholds)),
            ends=Tensor(self._ends),
            outputs=0 if self._model.is_loss_inferred else len(self._model.start),
            centre=self._centre,
            weight_step=self._weight_step,
        )

    def update(self, total: Array) -> None:
        """Refine the grids with the sum of the clients' answers.

        Raises:
            RunError: no client has a row.
        """
        self._rounds += 1

        row_counts, limbs, counts = np.split(np.rint(total), [_ROW_COUNTS, self._summary_size])
        self._rows, weighted_rows = row_counts
        self._read_weighted_sums(limbs)

        if weighted_rows and not self._weight_step:  # repeat the first round with weights, now that their unit is known
            self._weight_step = _choose_step(self._weight)
            return

        self._refine_grids(counts)
        self._propose_thresholds()

    def _read_weighted_sums(self, limbs: Array) -> None:
        """Take the total weight and the target sums from the second part of the pooled answer."""
        sums = from_limbs(limbs)
        self._weight = float(sums[0])
        self._target_sums = sums[1:]
        if not self._weight > 0:
            raise RunError("the parties have no rows to train on")

        if self._learner.numbers and not self._learner.has_survival_times:
            self._centre = float(self._target_sums[0] / self._weight)

    def _refine_grids(self, counts: Array) -> None:
        """Add the pooled row count and weight up to each threshold to the grids. Without weights the two are equal."""
        cumulative = counts.reshape(-1, 2) if self._weight_step else np.stack([counts, counts], axis=1)
        for column, answer in enumerate(np.split(cumulative, self._ends[:-1])):
            thresholds = self._thresholds[column]
            if column in self._grids:
                self._grids[column] = self._grids[column].refine(thresholds, answer)
                continue

            grid = ValueGrid.begin(thresholds, answer)
            if thresholds is not INDICATOR_THRESHOLDS or grid.is_indicator:
                self._grids[column] = grid

    def _propose_thresholds(self) -> None:
        """Choose the thresholds of the next round."""
        value_bins = self._value_bins
        self._thresholds = [
            self._grids[column].propose_thresholds(value_bins, tail_rows=self._tail_rows)
            if column in self._grids
            else make_first_thresholds()
            for column in range(self._columns)
        ]
        if self._learner.guesses_horizon:
            self._thresholds.append(self._target_grid.propose_thresholds(_TIME_BINS))
        elif self._learner.loss == "absolute_error":
            tolerance = self._mean_deviation * _MEDIAN_TOLERANCE if self._rounds > 1 else 0.0
            self._thresholds.append(self._target_grid.propose_median_thresholds(tolerance))

    def finish(self, min_rows: int = 0) -> tuple[Trees, float, Setup]:
        """Return the model with its bins and base score, the fixed-point unit of the gradients, and the setup.

        Args:
            min_rows: smaller bins are merged with their neighbours, which :attr:`merged_columns` counts.

        Raises:
            DisclosureError: all clients together have fewer rows.
        """
        if self._rows < min_rows:
            raise DisclosureError(f"too few rows: the parties have fewer than min_rows = {min_rows} to train on")

        count = self._model.bins.count
        edges = [self._choose_edges(self._grids[column], self._value_bins, min_rows) for column in range(self._columns)]
        bin_rows = self._count_bin_rows(edges)
        horizon = self._guess_horizon() if self._learner.guesses_horizon else self._model.horizon
        start, gradient_step, hessian_step = self._choose_start_and_steps(horizon)

        spread = self._mean_deviation if self._learner.numbers else 0.0
        setup = Setup(
            hessian_step=hessian_step,
            weight=self._weight,
            spread=spread or 1.0,
            bin_rows=Tensor(bin_rows),
        )
        model = replace(self._model, bins=Bins(count, tuple(edges)), start=start, horizon=horizon)
        return model, gradient_step, setup

    def _guess_horizon(self) -> float:
        """Return a horizon that the pooled times of follow-up support."""
        grid = self._target_grid
        shortest_times = np.nextafter(grid.low, np.inf)
        return guess_horizon(shortest_times, people=grid.masses)

    def _choose_edges(self, grid: ValueGrid, bins: int, min_rows: int) -> Array:
        """Return the edges of at most ``bins`` bins of a column, with at least ``min_rows`` rows in each."""
        edges = grid.choose_edges(bins, tail_rows=self._tail_rows)
        if not min_rows:
            return edges

        kept = merge_small_bins(edges, grid.count_rows(edges), min_rows)
        if len(kept) < len(edges):
            self.merged_columns += 1
        return kept

    def _count_bin_rows(self, edges: Sequence[Array]) -> Array:
        """Return the pooled number of rows per feature and bin, shape (columns, bins), given each feature's edges."""
        count = self._model.bins.count
        bin_rows = np.zeros((self._columns, count))
        for column, column_edges in enumerate(edges):
            # Repeating the last edge adds empty bins up to the full number. The last bin is for missing values.
            filler = column_edges[-1] if len(column_edges) else 0.0
            padded = np.append(column_edges, [filler] * count)[: count - 2]
            bin_rows[column, :-1] = self._grids[column].count_rows(padded)
            bin_rows[column, -1] = self._rows - bin_rows[column].sum()
        return bin_rows

    def _choose_start_and_steps(self, horizon: float) -> tuple[Array, float, float]:
        """Return the base score, and the fixed-point units of the gradients and the Hessians."""
        loss = self._model.loss
        step = _choose_step(self._weight)
        if loss == "squared_error":  # the gradients are the residuals, so they have the target's unit
            total_deviation = self._target_sums[1]
            gradient_step = _choose_step(total_deviation or self._weight)
            return np.array([self._centre]), gradient_step, step

        if loss == "poisson":
            start = compute_log_mean(self._centre)
            step = _choose_step(self._weight * math.exp(start[0]))
            return start, step, step

        if loss == "survival":
            totals = self._target_sums.copy()
            if self._learner.guesses_horizon:
                totals[0] /= horizon
            return survival.fit_constant_hazards(totals), step, step

        if loss == "cox":
            return np.array([0.0]), step, step
        if loss == "absolute_error":
            return np.array([self._target_grid.median]), step, step

        # Classification. The class weights are rescaled to add up to the number of rows.
        class_weights = self._target_sums * (self._rows / self._weight)
        start = LOSSES[loss].start(np.arange(len(self._target_sums)), class_weights)
        step = self._weight_step or 2.0**-PRECISION
        return start, step, step


def _choose_step(total: float) -> float:
    """Return the power of 2 in which ``total`` has ``_SUM_BITS`` bits."""
    _, exponent = math.frexp(total)
    return math.ldexp(1.0, exponent - _SUM_BITS)
