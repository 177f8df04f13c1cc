"""The server's side of one boosting round, whose trees are grown from the clients' pooled histograms.

With the absolute error, a round ends with a search for each leaf's median. :mod:`hansa.horizontal.gbdt.summation`
explains why each step returns a state, and None after a dropout.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np
from msgspec import structs

from hansa.aggregation.statistics.quantile_search import QuantileSearch
from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.errors import RunError
from hansa.horizontal.gbdt import compact
from hansa.horizontal.gbdt.dp_histograms import HistogramNoise
from hansa.horizontal.gbdt.guided_splits import guide_chances
from hansa.horizontal.gbdt.pooled_checks import discard_if_small
from hansa.horizontal.gbdt.random_trees import RandomTrees
from hansa.horizontal.gbdt.summation import CHANCES_KEY, EVIDENCE_KEY, GroveState, Summation
from hansa.horizontal.gbdt.tasks import LeafTask, MedianTask
from hansa.learners.boosting.boosted_trees import BoostedTrees, make_column_sampler
from hansa.learners.boosting.encoding import append_trees, encode_without_covers
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import PRECISION, Frontier, Tree

_RESOLUTION_ULPS: Final = 1 << 12
"""The resolution of a leaf's median in float32 ULPs, about 0.05%."""
_MAX_ENTRIES: Final = 1 << 20
"""The maximum number of histogram entries per request, which keeps client messages small."""
_SUMS_PER_BIN: Final = 3
"""A bin of a histogram holds the gradient sum, the Hessian sum and the row count."""
_ROOT: Final = Tree(
    column=np.full(1, -1, np.int32),
    left=np.zeros((1, 1), np.bool_),
    child=np.zeros(1, np.int32),
    value=np.zeros(1),
    gain=np.zeros(1),
)
"""A tree before its first split."""


@final
@dataclass(frozen=True)
class HistogramRound:
    """Grows the trees of a boosting round.

    Args:
        learner: the settings of the trees.
        summation: sums the clients' answers.
        noise: the DP noise that the clients add to their histograms, if any.
    """

    learner: BoostedTrees
    summation: Summation
    noise: HistogramNoise | RandomTrees | None

    async def run(self, state: GroveState) -> tuple[Params | None, GroveState]:
        """Run a boosting round; return the new model and state. The model is None if a dropout forces a restart."""
        model = self.learner.trees(state.params)
        n_trees = len(model.start) * self.learner.num_parallel_tree  # ``start`` has a base score for each output
        previous_trees = _encode_for_request(state, model, model.trees[-n_trees:])
        if self.noise is not None and state.sums + self.noise.releases_per_round > self.noise.answers:
            raise RunError(
                "parties dropped out in more than one round, and the privacy budget covers no further sums",
                remedy="run it again with a longer deadline, or without these parties",
            )
        if isinstance(self.noise, RandomTrees):
            return await self._grow_random_trees(self.noise, state, model, previous_trees)

        trees, state = await self._grow_trees(state, model, n_trees, previous_trees)
        if trees is None:
            return None, state

        if model.loss == "absolute_error":
            return await self._refit_medians(state, model, trees)
        return _append_checked(state, model, trees), state

    async def _grow_random_trees(
        self, noise: RandomTrees, state: GroveState, model: Trees, previous_trees: Params
    ) -> tuple[Params | None, GroveState]:
        """Draw a tree for each output and fit its leaves with one sum; return as :meth:`run` does."""
        outputs = len(model.start)
        chances = guide_chances(state.memory[CHANCES_KEY].array, state.memory[EVIDENCE_KEY].array)

        tree = noise.draw(model, chances, self.summation.me.rng("splits", state.round))
        task = LeafTask(
            *self.summation.make_task_header(state),
            number=state.round + 1,
            growing=_encode_for_request(state, model, [tree] * outputs),
            grown=previous_trees,
            leaves=Tensor(_list_leaves([tree] * outputs)),
            step=state.step,
        )
        total, state = await self.summation.aggregate(state, task, outputs * len(tree.column) * 2)
        if total is None:
            return None, state

        sums = np.rint(total).reshape(outputs, -1, 2) * task.step
        trees = [noise.fit_leaves(model, tree, tree_sums, len(state.parties)) for tree_sums in sums]

        evidence = state.memory[EVIDENCE_KEY].array
        for tree_sums in sums:
            evidence = evidence + noise.score_features(model, tree, tree_sums, len(state.parties))
        state = structs.replace(state, memory=state.memory | {EVIDENCE_KEY: Tensor(evidence)})

        return append_trees(state.params, model, trees), state

    async def _grow_trees(
        self, state: GroveState, model: Trees, n_trees: int, previous_trees: Params
    ) -> tuple[list[Tree] | None, GroveState]:
        """Grow a round's trees side by side; return them (None after a dropout), and the new state.

        Each pass sums the histograms of the pending leaves of all trees, and then splits the leaves. The first request
        also carries ``previous_trees``, the last round's, which the clients have yet to add to their scores.
        """
        shrinkage = self.learner.learning_rate / self.learner.num_parallel_tree
        frontiers: list[Frontier] = []
        growing = [_ROOT] * n_trees
        radix = None

        # Each row is the (tree, node) of a leaf that needs a histogram.
        leaves = np.array([(number, 0) for number in range(n_trees)], np.int32)
        while len(leaves):
            is_root_level = not frontiers
            unscored_trees = previous_trees if is_root_level else None
            histograms, state = await self._sum_histograms(state, model, growing, leaves, unscored_trees, radix)
            if histograms is None:
                return None, state

            if is_root_level:
                frontiers = [self._start_tree(state, number, n_trees, root) for number, root in enumerate(histograms)]
                if compact.MASK_KEY in state.memory and state.setup is not None:
                    radix = compact.choose_radix(histograms, state.setup.hessian_step)

            for number, frontier in enumerate(frontiers):
                if frontier.pending:
                    first = leaves[:, 0].searchsorted(number)
                    frontier.find_splits(histograms[first : first + len(frontier.pending)])

            leaves = _split_leaves(frontiers)
            growing = [frontier.tree(shrinkage) for frontier in frontiers]

        return growing, state

    async def _sum_histograms(
        self,
        state: GroveState,
        model: Trees,
        growing: Sequence[Tree],
        leaves: Array,
        unscored_trees: Params | None,
        radix: Tensor | None,
    ) -> tuple[Array | None, GroveState]:
        """Return the pooled histograms of ``leaves`` (None after a dropout), and the new state.

        The histograms have the shape (leaves, columns, bins, 3). ``growing`` and ``leaves`` are as in
        :class:`LeafTask`, and ``unscored_trees`` is its ``grown``: the trees that the clients' scores still lack.
        ``radix`` is that of the :mod:`~hansa.horizontal.gbdt.compact` form.
        """
        shape = (len(model.bins.edges), model.bins.count)
        mask = state.memory.get(compact.MASK_KEY)
        cells = None if mask is None else compact.list_cells(mask, model.bins.count)
        bins_per_leaf = math.prod(shape) if cells is None else 1 + len(cells)
        entries_per_leaf = bins_per_leaf * (_SUMS_PER_BIN if radix is None else _SUMS_PER_BIN - 1)
        hessian_step = 2.0**-PRECISION if state.setup is None else state.setup.hessian_step

        # With DP a level is never split across requests: the budget covers one release per level.
        n_batches = 1
        if self.noise is None:
            n_batches = min(math.ceil(len(leaves) * entries_per_leaf / _MAX_ENTRIES), len(leaves))

        histograms = []
        for batch in np.array_split(leaves, n_batches):
            header = self.summation.make_task_header(state)
            if radix is not None:
                header.told[compact.RADIX_KEY] = radix

            task = LeafTask(
                *header,
                number=state.round + 1,
                growing=_encode_for_request(state, model, growing),
                grown=unscored_trees,
                leaves=Tensor(batch),
                step=state.step,
                hessian_step=hessian_step,
            )
            total, state = await self.summation.aggregate(state, task, len(batch) * entries_per_leaf)
            if total is None:
                return None, state

            sums = np.rint(total).reshape(len(batch), bins_per_leaf, -1)
            if cells is None:
                histograms.append((sums * task.units).reshape(len(batch), *shape, _SUMS_PER_BIN))
            else:
                histograms.append(compact.expand(sums, cells, radix, task.units, shape))
            unscored_trees = None  # the clients have now added these trees to their scores

        return histograms[0] if n_batches == 1 else np.concatenate(histograms), state

    async def _refit_medians(
        self, state: GroveState, model: Trees, trees: Sequence[Tree]
    ) -> tuple[Params | None, GroveState]:
        """Set each leaf to its pooled median residual; return the new model (None after a dropout) and state.

        No client sends its residuals. The server instead keeps an interval per leaf, asks for the weight of the rows
        up to some thresholds in it, and narrows it to the part that holds the median. ``trees`` is changed in place.
        """
        setup = state.setup
        assert setup is not None
        growing = _encode_for_request(state, model, trees)
        leaves = _list_leaves(trees)
        search = QuantileSearch.begin(len(leaves), 1)  # one quantile per leaf
        has_rows = np.ones((len(leaves), 1), np.bool_)
        while not search.ended(_RESOLUTION_ULPS):
            task = MedianTask(
                *self.summation.make_task_header(state),
                number=state.round + 1,
                growing=growing,
                leaves=Tensor(leaves),
                low=Tensor(search.low),
                high=Tensor(search.high),
                scale=setup.spread,
                weight_step=setup.hessian_step,
            )
            n_thresholds = search.shape[-1]
            total, state = await self.summation.aggregate(state, task, len(leaves) * (n_thresholds + 1))
            if total is None:
                return None, state

            # A leaf's weight up to each threshold is followed by its total weight.
            weights = np.rint(total).reshape(len(leaves), 1, -1)
            leaf_weights = weights[..., -1]
            search = search.narrowed(weights[..., :-1], np.ceil(leaf_weights / 2))
            has_rows = leaf_weights > 0

        medians = (search.found * has_rows)[:, 0] * setup.spread  # 0 in a leaf without rows
        values = medians * self.learner.learning_rate / self.learner.num_parallel_tree
        for (index, node), value in zip(leaves.tolist(), values.tolist(), strict=True):
            trees[index].value[node] = value

        return _append_checked(state, model, trees), state

    def _start_tree(self, state: GroveState, number: int, n_trees: int, root: Array) -> Frontier:
        """Start tree ``number`` of the round's ``n_trees`` from its root histogram, of shape (columns, bins, 3)."""
        column_sampler = make_column_sampler(
            self.summation.me.rng("columns", state.round, number), len(root), self.learner.colsample_bynode
        )

        # Each row is in one bin of the first column, so those bins add up to the root's totals.
        total = root[0].sum(axis=0)
        limits = self.learner.limits
        if isinstance(self.noise, HistogramNoise):  # each column's total has independent noise, so average them
            total = root.sum(axis=1).mean(axis=0)
            limits = self.noise.limits(len(root), n_trees, len(state.parties))

        return Frontier(total, limits, categorical=np.zeros(len(root), np.bool_), sample_columns=column_sampler)


def _encode_for_request(state: GroveState, model: Trees, trees: Sequence[Tree]) -> Params:
    """Encode trees for the clients. They bin their rows when they get the model without trees, and need no edges later."""
    has_edges = not (trees and compact.MASK_KEY in state.memory)
    return encode_without_covers(model, trees, has_edges=has_edges)


def _append_checked(state: GroveState, model: Trees, trees: Sequence[Tree]) -> Params:
    """Return the model with a round's trees, of which those that rest on too few rows have no effect."""
    min_rows = state.checks.min_rows
    return append_trees(state.params, model, [discard_if_small(tree, min_rows) for tree in trees])


def _list_leaves(trees: Sequence[Tree]) -> Array:
    """Return the (tree, node) of every leaf, shape (leaves, 2)."""
    leaves = []
    for number, tree in enumerate(trees):
        leaves += [(number, node) for node in np.flatnonzero(tree.column < 0)]
    return np.array(leaves, np.int32)


def _split_leaves(frontiers: Sequence[Frontier]) -> Array:
    """Apply the worthwhile splits, and return the (tree, node) of each leaf whose histogram is needed next."""
    # A split whose children cannot be split again needs no histogram, so go on until one is needed or no split is left.
    needed: list[tuple[int, int]] = []
    while not needed:
        splits = [(frontier, split) for frontier in frontiers for split in frontier.select_splits()]
        if not splits:
            break

        for frontier, split in splits:
            frontier.apply_split(split)
        for number, frontier in enumerate(frontiers):
            needed += [(number, node) for node in frontier.pending]

    return np.array(needed, np.int32).reshape(-1, 2)
