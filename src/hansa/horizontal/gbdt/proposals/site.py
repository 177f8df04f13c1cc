"""Runs a site's side of a boosting round with proposed trees.

The site updates its rows' scores, and sums their gradients by feature band and by leaf. When it is its turn, it also
grows the trees that it proposes for the next round. :mod:`hansa.horizontal.gbdt.proposals` describes the method.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.statistics.wide_sums import sum_to_limbs
from hansa.core.disclosure.microaggregation import merge_small_cells, select_varied_rows
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.horizontal.gbdt.local_rows import BoostingState, LocalRows, decode_request
from hansa.horizontal.gbdt.proposals import MIN_PEOPLE
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, ProposedSplits, Totals
from hansa.horizontal.gbdt.site_checks import SiteChecks
from hansa.horizontal.gbdt.tasks import make_exact_sum
from hansa.learners.boosting import grower
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.boosted_trees import BoostedTrees, get_weights
from hansa.learners.boosting.bundles import BundledCodes
from hansa.learners.boosting.encoding import encode_without_covers
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.leaf_shrinkage import sum_by_node
from hansa.learners.boosting.losses import LOSSES
from hansa.learners.boosting.pruning import estimate_dispersion, prune_weak_splits, sum_squares_by_person

_L2_SHARE: Final = 0.01
"""The share of the L2 penalty that applies while a site grows a proposal.

At a site with one class, all leaves have nearly the same large step. The penalty is charged for each leaf, so at its
full size every split would have a negative gain.
"""
_MAX_GROWING_ROWS: Final = 10_000
"""A larger site grows each tree on a sample of this size. The leaves' values still come from all rows."""


def choose_checks(node_checks: SiteChecks | None) -> SiteChecks:
    """Return the disclosure checks for proposed trees.

    Their threshold is at least ``MIN_PEOPLE``, even if the node has a lower one or no rules at all.
    """
    if node_checks is None:
        return SiteChecks(MIN_PEOPLE, is_local=False, varies_rows=True)
    return replace(node_checks, min_rows=max(node_checks.min_rows, MIN_PEOPLE), varies_rows=True)


async def answer_proposal_task(
    learner: BoostedTrees,
    aggregation: Aggregation[Any, Any],
    checks: SiteChecks,
    me: Party,
    server: str,
    task: ProposalTask,
) -> None:
    """Send the site's next trees if it is its turn, and contribute its totals."""
    site = _Site(learner.for_model(task.grown), checks, LocalRows.of(me), LocalRows.of_test(me), task)

    state = me.saved if isinstance(me.saved, BoostingState) else None
    if state is None or state.number != task.number:
        if task.number != (1 if state is None else state.number + 1):
            raise MessageError(f"trees of round {task.number}, and this party has no scores of the round before")
        if state is None:
            me.compare_with_pooled(decode_request(learner, task.grown).bins.edges)

        state = await site.train.compute(me, site.update_scores, state)
        await me.save(state)

    n_trees = task.proposers.get(me.name, 0)
    totals, trees = await site.train.compute(me, site.answer, state, n_trees, me.rng("rows", task.number))

    # The server has each site's messages in order, so it need not wait for the trees once it has the sum.
    if n_trees:
        await me.send(server, ProposedSplits(task.round, trees))
    await make_exact_sum(aggregation, task, len(totals)).contribute(me, server, totals)


@final
@dataclass(frozen=True)
class _Site:
    """A site's computations for one task."""

    learner: BoostedTrees
    checks: SiteChecks
    train: LocalRows
    test: LocalRows
    task: ProposalTask

    def update_scores(self, state: BoostingState | None) -> BoostingState:
        """Return the state with the scores of the training and the held-out rows at the start of the task's round."""
        grown = decode_request(self.learner, self.task.grown)
        if state is None:
            no_scores = Tensor(np.zeros(0))
            state = BoostingState(0, encode_without_covers(grown, ()), no_scores, test_scores=no_scores)

        assert isinstance(state.test_scores, Tensor)
        scores = self._advance(self.train, state, state.scores.array, grown)
        test_scores = self._advance(self.test, state, state.test_scores.array, grown)
        return BoostingState(self.task.number, state.base_model, Tensor(scores), test_scores=Tensor(test_scores))

    def _advance(self, rows: LocalRows, state: BoostingState, earlier_scores: Array, grown: Trees) -> Array:
        codes = rows.bin(state)
        additive = self.task.additive
        if additive is None:
            scores = earlier_scores.copy()
        else:
            scores = grown.start + Bands(additive.leaves.array).look_up(additive.scores.array, codes)

        for index, tree in enumerate(grown.trees):
            scores[:, index % len(grown.start)] += tree.value.take(rows.route(codes, index, tree))
        return scores

    def answer(self, state: BoostingState, n_trees: int, rng: Key) -> tuple[Array, Params | None]:
        """Return the site's totals as a vector, and the splits of ``n_trees`` further trees for each output."""
        proposed = decode_request(self.learner, self.task.proposed)
        codes = self.train.bin(state)
        scores = state.scores.array

        grad_hess = LOSSES[proposed.loss].differentiate(scores, *self._read_targets(self.train, proposed))
        units = np.array([self.task.step, self.task.hessian_step])
        fixed_point = np.rint(np.nan_to_num(grad_hess, copy=False) / units)

        row_leaves = [self.train.route(codes, index, tree) for index, tree in enumerate(proposed.trees)]
        node_sums = [
            sum_by_node(tree, leaves, fixed_point[:, index % len(proposed.start)])
            for index, (tree, leaves) in enumerate(zip(proposed.trees, row_leaves, strict=True))
        ]

        totals = Totals(
            bands=self._sum_bands(codes, fixed_point),
            leaves=self._list_leaf_sums(proposed.trees, row_leaves, node_sums),
            squares=self._sum_squares(grad_hess[..., 0]),
            held_out=self._sum_held_out(state, proposed),
        )
        if not n_trees:
            return totals.to_vector(), None

        # The server is about to add the proposed trees. Without a guess at their values, the next ones would repeat them.
        expected_scores = scores.copy()
        for index, (leaves, sums) in enumerate(zip(row_leaves, node_sums, strict=True)):
            steps = -sums[:, 0] * units[0] / (sums[:, 1] * units[1] + max(self.learner.l2, 1e-12))
            steps = np.clip(steps, -self.learner.limits.max_step, self.learner.limits.max_step)
            expected_scores[:, index % len(proposed.start)] += self.task.rate * steps.take(leaves)

        base_model = decode_request(self.learner, state.base_model)
        return totals.to_vector(), self._propose(base_model, codes, expected_scores, n_trees, rng)

    def _read_targets(self, rows: LocalRows, model: Trees) -> tuple[Array, Array]:
        """Return the targets and the sample weights."""
        outputs = len(model.start)
        y = rows.recall("targets", (self.learner.loss, outputs), lambda: self.learner.targets(outputs, rows.data))
        return y, rows.recall("weights", (), lambda: get_weights(rows.data))

    def _sum_bands(self, codes: Array, fixed_point: Array) -> Array:
        bands = Bands(self.task.bands.array)
        n_bins = bands.of_bin.shape[1]
        bundled = self.train.recall("bundles", (codes, n_bins), lambda: BundledCodes.of(codes, n_bins))
        all_rows = [np.arange(codes.shape[1])]

        sums = np.empty((fixed_point.shape[1], 2, bands.size))
        for output, output_sums in enumerate(sums):
            (histogram,) = grower.build_histograms(bundled, all_rows, fixed_point[:, output], n_bins)
            output_sums[0] = bands.add_up(histogram[..., 0])
            output_sums[1] = bands.add_up(histogram[..., 1])

        if self.checks.is_local:
            counted_codes = codes[:, _select_one_row_each(self.train)]
            for column, numbers in enumerate(bands.numbers):
                own_bands = slice(numbers.min(), numbers.max() + 1)
                people = np.bincount(bands.of_bin[column].take(counted_codes[column]), minlength=bands.counts[column])
                sums[..., own_bands] = self._merge_small_cells(sums[..., own_bands].T, people).T
        return sums

    def _list_leaf_sums(self, trees: Sequence[Tree], row_leaves: Sequence[Array], node_sums: Sequence[Array]) -> Array:
        leaf_sums = [np.zeros((0, 3))]
        for tree, leaves, sums in zip(trees, row_leaves, node_sums, strict=True):
            is_leaf = tree.column < 0
            if self.checks.is_local:
                people = np.bincount(leaves[_select_one_row_each(self.train)], minlength=len(is_leaf))
                leaf_sums.append(self._merge_small_cells(sums[is_leaf], people[is_leaf]))
            else:
                leaf_sums.append(sums[is_leaf])
        return np.concatenate(leaf_sums)

    def _merge_small_cells(self, sums: Array, people: Array) -> Array:
        """Merge small cells, so that each of the site's own sums covers at least ``min_rows`` people or nobody."""
        merged = np.zeros_like(sums)
        if people.sum() >= self.checks.min_rows:
            np.add.at(merged, merge_small_cells(people, self.checks.min_rows), sums)
        return merged

    def _sum_squares(self, gradients: Array) -> Array:
        squares = sum_squares_by_person(gradients, _get_persons(self.train))
        if self.checks.is_local and _select_one_row_each(self.train).sum() < self.checks.min_rows:
            squares[:] = 0.0
        return sum_to_limbs(squares, np.arange(len(squares)), len(squares))

    def _sum_held_out(self, state: BoostingState, model: Trees) -> Array:
        people = int(_select_one_row_each(self.test).sum())
        if self.checks.is_local and people < self.checks.min_rows:
            people = 0

        loss = weight = np.zeros(1)
        if people and self.task.asks_for_loss:
            assert isinstance(state.test_scores, Tensor)
            y, weights = self._read_targets(self.test, model)
            losses = LOSSES[model.loss].pointwise(state.test_scores.array, y, weights)
            loss = np.array([weights @ losses])
            weight = np.array([weights.sum()])

        return np.concatenate([[people], sum_to_limbs(loss).ravel(), sum_to_limbs(weight).ravel()])

    def _propose(self, model: Trees, codes: Array, scores: Array, n_trees: int, rng: Key) -> Params | None:
        """Grow trees one after the other, and return only their splits; None if the site is too small for any split."""
        min_people = max(self.checks.min_rows, self.task.min_people)
        own_people = int(_select_one_row_each(self.train).sum())
        min_leaf_rows = max(self.learner.min_samples_leaf, min_people)
        if own_people < 2 * min_people or len(self.train.data) < 2 * min_leaf_rows:
            return None

        y, weights = self._read_targets(self.train, model)
        persons = _get_persons(self.train)
        if len(y) > _MAX_GROWING_ROWS:
            sample = np.sort(rng.child("sample").generator().choice(len(y), _MAX_GROWING_ROWS, replace=False))
            codes, y, weights, scores = codes.take(sample, axis=1), y[sample], weights[sample], scores[sample]
            persons = None if persons is None else persons[sample]

        bands = Bands(self.task.bands.array)
        is_missing = codes == model.bins.count - 1
        has_missing = is_missing.any(axis=1)
        if has_missing.any():
            codes = np.where(is_missing, bands.missing_bins[:, None].astype(codes.dtype), codes)

        # A split of a column with a single band would give the server the total that the bands withhold.
        is_unsplit = (bands.counts == 1) & (codes.min(axis=1) < codes.max(axis=1))
        if is_unsplit.any():
            codes = np.where(is_unsplit[:, None], 0, codes).astype(codes.dtype)

        dispersion = estimate_dispersion(LOSSES[model.loss].differentiate(scores, y, weights), persons)
        learner = replace(
            self.learner,
            l2=_L2_SHARE * self.learner.l2,
            min_samples_leaf=min_leaf_rows,
        )
        people_check = SiteChecks(min_people, is_local=True)

        trees = []
        for turn in range(n_trees):
            grown = learner.grow(model, codes, y, scores, rng.child("proposal", turn), weights=weights)
            for output, tree in enumerate(grown):
                if turn + 1 < n_trees:
                    scores[:, output] += tree.value.take(grower.route_rows(tree, codes))

                # The grower counts rows, of which one person may have many.
                checked = tree if persons is None else people_check.prune(tree, learner, codes, persons)
                pruned = prune_weak_splits(checked, dispersion, share=own_people / self.task.pooled_people)
                trees.append(bands.route_missing_values(pruned, has_missing))

        return encode_without_covers(model, trees, has_edges=False)


def _get_persons(rows: LocalRows) -> Array | None:
    return rows.recall("persons", (), lambda: rows.data.persons)


def _select_one_row_each(rows: LocalRows) -> Array:
    """Return a mask with one row of each person."""
    data: Examples = rows.data
    return rows.recall("one row each", (), lambda: select_varied_rows(data.persons, len(data)))
