"""Runs a site's side of a boosting round with proposed trees.

Read :mod:`hansa.horizontal.gbdt.proposals` first, which describes the method. For each of the server's tasks, the
boosting client calls :func:`answer_proposal_task`, which is the place to start reading. The site then:

1. brings its rows' scores up to date with the server's model, and saves them;
2. sums its rows' gradients and Hessians by band, and by leaf of the trees that were proposed in the previous round;
3. if it is its turn, grows trees on its own rows, and sends their splits as its *proposal* for the next round;
4. contributes its totals to the round's sum.

Terms:

- A *score* is the model's raw prediction for a row, such as log odds. There is one for each *output*, such as a class
  of a multiclass model. In a list of trees, tree ``i`` belongs to output ``i % n_outputs``.
- ``codes`` holds each row's histogram bin in each column, shape (columns, rows). The last bin is for missing values.
- A *band* is a group of neighbouring bins of one column, which is wide enough to hold many people.
- The disclosure rules count *people*, because one person may have many rows. They usually apply to the sum over all
  sites. With ``checks.is_local`` they apply to this site's own totals, which then merge or drop the groups of few
  people.
- Totals are integers, so that they add up exactly. Gradients and Hessians are in fixed point. A number of unknown
  magnitude is split into *limbs* (:mod:`hansa.aggregation.statistics.wide_sums`).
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
    site = _Site(
        learner=learner.for_model(task.grown),
        checks=checks,
        train=LocalRows.of(me),
        test=LocalRows.of_test(me),
        task=task,
    )

    # The server repeats a round after a dropout. The saved scores are then up to date already.
    state = me.saved if isinstance(me.saved, BoostingState) else None
    if state is None or state.number != task.number:
        next_round = 1 if state is None else state.number + 1
        if task.number != next_round:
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
    """A site's computations for one task. :meth:`update_scores` runs first, and then :meth:`answer`."""

    learner: BoostedTrees
    checks: SiteChecks
    train: LocalRows
    test: LocalRows
    task: ProposalTask

    def update_scores(self, state: BoostingState | None) -> BoostingState:
        """Return the state with the scores of the training and the held-out rows at the start of the task's round."""
        grown = decode_request(self.learner, self.task.grown)
        if state is None:  # only the first task has the bin edges, so the state keeps them in a model without trees
            no_scores = Tensor(np.zeros(0))
            state = BoostingState(0, encode_without_covers(grown, ()), no_scores, test_scores=no_scores)

        assert isinstance(state.test_scores, Tensor)
        scores = self._advance(self.train, state, state.scores.array, grown)
        test_scores = self._advance(self.test, state, state.test_scores.array, grown)
        return BoostingState(self.task.number, state.base_model, Tensor(scores), test_scores=Tensor(test_scores))

    def _advance(self, rows: LocalRows, state: BoostingState, earlier_scores: Array, grown: Trees) -> Array:
        """Return the scores of ``rows`` after the previous round, shape (rows, outputs)."""
        codes = rows.bin(state)

        # While the additive model is being fitted, each version replaces the last one instead of adding to it.
        additive = self.task.additive
        if additive is None:
            scores = earlier_scores.copy()
        else:
            scores = grown.start + Bands(additive.leaves.array).look_up(additive.scores.array, codes)

        n_outputs = len(grown.start)
        for index, tree in enumerate(grown.trees):
            scores[:, index % n_outputs] += tree.value.take(rows.route(codes, index, tree))
        return scores

    def answer(self, state: BoostingState, n_trees: int, rng: Key) -> tuple[Array, Params | None]:
        """Return the site's totals as a vector, and the splits of ``n_trees`` further trees for each output."""
        proposed = decode_request(self.learner, self.task.proposed)
        codes = self.train.bin(state)
        scores = state.scores.array

        # Each row's gradient and Hessian, shape (rows, outputs, 2), and the same in fixed-point units.
        y, weights = self._read_targets(self.train, proposed)
        grad_hess = LOSSES[proposed.loss].differentiate(scores, y, weights)
        grad_hess = np.nan_to_num(grad_hess, copy=False)
        units = np.array([self.task.step, self.task.hessian_step])
        fixed_point = np.rint(grad_hess / units)

        # For each proposed tree: the leaf of each row, and each node's gradient, Hessian and number of rows.
        n_outputs = len(proposed.start)
        row_leaves = [self.train.route(codes, index, tree) for index, tree in enumerate(proposed.trees)]
        node_sums = [
            sum_by_node(tree, leaves, fixed_point[:, index % n_outputs])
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

        expected_scores = self._estimate_next_scores(scores, row_leaves, node_sums, units, n_outputs)
        base_model = decode_request(self.learner, state.base_model)
        return totals.to_vector(), self._propose(base_model, codes, expected_scores, n_trees, rng)

    def _estimate_next_scores(
        self, scores: Array, row_leaves: Sequence[Array], node_sums: Sequence[Array], units: Array, n_outputs: int
    ) -> Array:
        """Return the scores that the rows would have if this site's sums gave the proposed trees their values.

        The server is about to add those trees. Without a guess at their values, the next ones would repeat them. The
        guess for a leaf is the Newton step, -gradient / (Hessian + l2).
        """
        l2 = max(self.learner.l2, 1e-12)  # a node without rows must not divide by zero
        max_step = self.learner.limits.max_step

        expected_scores = scores.copy()
        for index, (leaves, sums) in enumerate(zip(row_leaves, node_sums, strict=True)):
            gradients = sums[:, 0] * units[0]
            hessians = sums[:, 1] * units[1]
            steps = np.clip(-gradients / (hessians + l2), -max_step, max_step)
            expected_scores[:, index % n_outputs] += self.task.rate * steps.take(leaves)
        return expected_scores

    def _read_targets(self, rows: LocalRows, model: Trees) -> tuple[Array, Array]:
        """Return the targets and the sample weights."""
        outputs = len(model.start)
        inputs = (self.learner.loss, self.learner.horizon, outputs)
        y = rows.recall("targets", inputs, lambda: self.learner.targets(outputs, rows.data))
        return y, rows.recall("weights", (), lambda: get_weights(rows.data))

    def _sum_bands(self, codes: Array, fixed_point: Array) -> Array:
        """Return the gradient and the Hessian in each band, shape (outputs, 2, bands of all columns)."""
        bands = Bands(self.task.bands.array)
        n_bins = bands.of_bin.shape[1]
        bundled = self.train.recall("bundles", (codes, n_bins), lambda: BundledCodes.of(codes, n_bins))
        all_rows = [np.arange(codes.shape[1])]

        # The histogram of one node with all rows has the sums by bin, which then add up to those by band.
        sums = np.empty((fixed_point.shape[1], 2, bands.size))
        for output, output_sums in enumerate(sums):
            (histogram,) = grower.build_histograms(bundled, all_rows, fixed_point[:, output], n_bins)
            output_sums[0] = bands.add_up(histogram[..., 0])
            output_sums[1] = bands.add_up(histogram[..., 1])

        if self.checks.is_local:
            self._merge_small_bands(sums, bands, codes)
        return sums

    def _merge_small_bands(self, sums: Array, bands: Bands, codes: Array) -> None:
        """Merge the bands that hold too few of this site's people, column by column and in place."""
        person_codes = codes[:, _select_one_row_each(self.train)]
        for column, numbers in enumerate(bands.numbers):
            person_bands = bands.of_bin[column].take(person_codes[column])
            people = np.bincount(person_bands, minlength=bands.counts[column])

            column_bands = slice(numbers.min(), numbers.max() + 1)
            sums[..., column_bands] = self._merge_small_cells(sums[..., column_bands].T, people).T

    def _list_leaf_sums(self, trees: Sequence[Tree], row_leaves: Sequence[Array], node_sums: Sequence[Array]) -> Array:
        """Return the gradient, the Hessian and the number of rows in each leaf, shape (leaves of all trees, 3)."""
        leaf_sums = [np.zeros((0, 3))]  # a round may have no proposed trees
        for tree, leaves, sums in zip(trees, row_leaves, node_sums, strict=True):
            is_leaf = tree.column < 0
            if self.checks.is_local:
                people = np.bincount(leaves[_select_one_row_each(self.train)], minlength=len(is_leaf))
                leaf_sums.append(self._merge_small_cells(sums[is_leaf], people[is_leaf]))
            else:
                leaf_sums.append(sums[is_leaf])
        return np.concatenate(leaf_sums)

    def _merge_small_cells(self, sums: Array, people: Array) -> Array:
        """Merge small cells, so that each of the site's own sums covers at least ``min_rows`` people or nobody.

        A cell is a band or a leaf. ``sums`` has the cells on its first axis, and ``people`` counts the people in each.
        """
        merged = np.zeros_like(sums)
        if people.sum() >= self.checks.min_rows:
            destinations = merge_small_cells(people, self.checks.min_rows)
            np.add.at(merged, destinations, sums)
        return merged

    def _sum_squares(self, gradients: Array) -> Array:
        """Return the limbs of each output's sum of squared gradients, from which the server estimates their noise."""
        squares = sum_squares_by_person(gradients, _get_persons(self.train))
        if self.checks.is_local and _select_one_row_each(self.train).sum() < self.checks.min_rows:
            squares[:] = 0.0
        return sum_to_limbs(squares, np.arange(len(squares)), len(squares))

    def _sum_held_out(self, state: BoostingState, model: Trees) -> Array:
        """Return the number of held-out people, and the limbs of their total loss and weight, for early stopping."""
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
        """Grow trees one after the other, and return only their splits; None if the site is too small for any split.

        ``model`` has the bins and no trees. ``scores`` may be changed in place.
        """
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
        codes, has_missing = _restrict_splits(codes, bands, missing_bin=model.bins.count - 1)

        # The dispersion measures the noise in the gradients, which a split's gain must exceed.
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
                if turn + 1 < n_trees:  # as in any boosting, the next tree fits what this one leaves
                    scores[:, output] += tree.value.take(grower.route_rows(tree, codes))

                # The grower counts rows, of which one person may have many.
                checked = tree if persons is None else people_check.prune(tree, learner, codes, persons)
                pruned = prune_weak_splits(checked, dispersion, share=own_people / self.task.pooled_people)
                trees.append(bands.route_missing_values(pruned, has_missing))

        return encode_without_covers(model, trees, has_edges=False)


def _restrict_splits(codes: Array, bands: Bands, missing_bin: int) -> tuple[Array, Array]:
    """Recode the bins so that a tree grown on them cannot make the splits that would reveal too much.

    Return the new codes, and a mask of the columns that had missing values.
    """
    # Missing values that are too few for a band of their own must go the same way as the band that they share.
    is_missing = codes == missing_bin
    has_missing = is_missing.any(axis=1)
    if has_missing.any():
        codes = np.where(is_missing, bands.missing_bins[:, None].astype(codes.dtype), codes)

    # A column has a single band if too few people differ from the rest. A split would reveal their total, so such a
    # column is made constant.
    must_not_split = (bands.counts == 1) & (codes.min(axis=1) < codes.max(axis=1))
    if must_not_split.any():
        codes = np.where(must_not_split[:, None], 0, codes).astype(codes.dtype)

    return codes, has_missing


def _get_persons(rows: LocalRows) -> Array | None:
    """Return the person of each row; None if each row is a person of its own."""
    return rows.recall("persons", (), lambda: rows.data.persons)


def _select_one_row_each(rows: LocalRows) -> Array:
    """Return a mask with one row of each person."""
    data: Examples = rows.data
    return rows.recall("one row each", (), lambda: select_varied_rows(data.persons, len(data)))
