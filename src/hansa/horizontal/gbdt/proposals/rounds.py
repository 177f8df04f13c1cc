"""Runs the server's side of the boosting rounds with proposed trees.

Read :mod:`hansa.horizontal.gbdt.proposals` first, which describes the method, and :mod:`.site`, which defines bands,
outputs and limbs. Once the bins are agreed, :mod:`hansa.horizontal.gbdt.server` calls :meth:`ProposalRounds.run` for
each round. Start reading there. A round sends one task to all sites, receives the sum of their totals, and then changes
the model in one of two ways:

- The first rounds take one step in fitting the *additive model*, which has a term for each column and no interactions.
- The later rounds give the proposed trees their leaf values, and append them. They also append a few *corrections*:
  trees that split a single column, which the server fits from the bands.

A proposed tree thus passes through three rounds. A site sends its splits in round r. All sites sum their gradients in
its leaves in round r + 1, where the task calls it ``proposed``. They add its values to their scores in round r + 2,
where the task calls it ``grown``.

``state`` is the boosting server's checkpoint, and ``progress`` is the part of it that belongs to this module, a
:class:`~hansa.horizontal.gbdt.proposal_state.ProposalState`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple, final

import numpy as np
from msgspec import UNSET, structs

from hansa.aggregation.statistics.wide_sums import from_limbs
from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DeadlineExpired
from hansa.horizontal.gbdt.proposal_state import ProposalState, Validation
from hansa.horizontal.gbdt.proposals import MIN_PEOPLE
from hansa.horizontal.gbdt.proposals.limits import CORRECTIONS_PER_ROUND, count_proposed_trees, limit_learning_rate
from hansa.horizontal.gbdt.proposals.messages import AdditiveScores, ProposalTask, ProposedSplits, Totals
from hansa.horizontal.gbdt.summation import INDICATOR_GROUPS_KEY, GroveState, Summation
from hansa.learners.boosting.additive import MAX_STEPS, AdditiveModel
from hansa.learners.boosting.bands import Bands, StepTrees
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.encoding import append_trees, decode_trees, encode_trees, encode_without_covers
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.leaf_shrinkage import compute_confirmed_shares, fit_leaves
from hansa.learners.boosting.losses import LOG_LIKELIHOODS
from hansa.learners.boosting.pruning import keep_splits
from hansa.learners.training.stopping import StoppingRule

PATIENCE: Final = 6
"""The training ends after this many rounds in which the loss on the held-out rows has not fallen by ``_MIN_IMPROVEMENT``."""
_MIN_IMPROVEMENT: Final = 2e-3
"""The smallest fall of the held-out loss that counts as an improvement, as a fraction of the best loss so far."""


class RoundResult(NamedTuple):
    """The outcome of a round.

    Args:
        params: the model after it.
        held_out_loss: the mean loss of the model before it on the held-out rows; None if that was not summed.
        kept_round: if the training has stopped by itself, the round whose model it has kept.
    """

    params: Params
    held_out_loss: float | None
    kept_round: int | None = None


@final
class ProposalRounds:
    """Runs the rounds of one training.

    Args:
        learner: the settings of the trees.
        summation: sums the sites' answers.
        state: the server's state after the setup, or any later one.
        rounds: the maximum number of rounds.
        may_stop: whether the sites' held-out rows may decide when to stop.
        has_bends: whether the additive model has a V-shaped term in each numeric column, for U-shaped effects.
    """

    def __init__(
        self,
        learner: BoostedTrees,
        summation: Summation,
        state: GroveState,
        *,
        rounds: int,
        may_stop: bool,
        has_bends: bool = False,
    ) -> None:
        setup = state.setup
        assert setup is not None
        bin_people = setup.bin_rows.array  # all sites' people in each bin, shape (columns, bins)

        self._learner = learner
        self._summation = summation
        self._rounds = rounds
        self._may_stop = may_stop
        self._units = np.array([state.step, setup.hessian_step])  # the fixed-point units of gradients and Hessians
        self.min_people = max(MIN_PEOPLE, state.checks.min_rows)

        self._empty_model = replace(learner.trees(state.params), trees=())
        self._outputs = len(self._empty_model.start)

        # An indicator group is the set of one-hot columns of one categorical column, whose bands are chosen together.
        stored_groups = state.memory.get(INDICATOR_GROUPS_KEY)
        indicator_groups = [] if stored_groups is None else stored_groups.array.astype(int).tolist()
        self._bands = Bands.choose(bin_people, self.min_people, indicator_groups=indicator_groups)
        self._has_missing_values = bin_people[:, -1] > 0

        self._pooled_people = int(bin_people[0].sum())
        mean_weight = setup.weight / self._pooled_people
        self._additive = AdditiveModel(
            self._bands,
            self._empty_model.bins.edges,
            bin_people,
            mean_weight,
            learner.limits.max_step,
            has_bends=has_bends,
        )
        self._correction_trees = StepTrees(self._bands, bin_people)

    async def run(self, state: GroveState) -> tuple[RoundResult | None, GroveState]:
        """Run a round; return its result and the new state. The result is None if a dropout forces a repetition."""
        progress = state.proposals
        if progress is UNSET:
            progress = ProposalState(self._additive.start(self._outputs))

        proposed = self._list_proposed_trees(progress, state.parties)
        model = self._learner.trees(state.params)
        task = self._make_task(state, progress, model, proposed)
        n_leaves = sum(int((tree.column < 0).sum()) for tree in proposed)
        size = Totals.count_values(self._outputs, self._bands.size, n_leaves)

        vector, state = await self._summation.aggregate(state, task, size)
        answers = await self._receive_proposals(task)
        if vector is None:
            # A site has dropped out. The held-out loss of fewer sites cannot be compared with the best one so far.
            return None, structs.replace(state, proposals=structs.replace(progress, best=None))

        totals = Totals.from_vector(vector, self._outputs, self._bands.size)
        loss = _read_mean_loss(totals)

        # The trees that have just arrived are summed in the next round. A site that answered None is not asked again.
        progress = structs.replace(
            progress,
            proposed={site: trees for site, trees in answers.items() if trees is not None},
            too_small=[*progress.too_small, *(site for site, trees in answers.items() if trees is None)],
            held_out_people=int(totals.held_out[0]),
        )

        if progress.is_fitted:
            result, progress = self._add_trees(state, progress, model, proposed, totals, loss)
        else:
            params, progress = self._fit_additive_model(progress, totals, task.number)
            result = RoundResult(params, loss)
        return result, structs.replace(state, proposals=progress)

    def _list_proposed_trees(self, progress: ProposalState, sites: Sequence[str]) -> list[Tree]:
        """Return the trees proposed in the previous round, in whose leaves the sites now sum their gradients."""
        trees = []
        for site, proposal in progress.proposed.items():
            # Only its proposer is known to have enough people in each leaf of a tree, so it must still be in the sum.
            if site not in sites:
                continue

            for tree in self._decode(proposal).trees:
                tree = self._drop_withheld_splits(tree)
                trees.append(self._bands.route_missing_values(tree, self._has_missing_values))
        return trees

    def _drop_withheld_splits(self, tree: Tree) -> Tree:
        """Return a proposal without splits of the columns that have a single band, which no honest site makes."""
        is_split = tree.column >= 0
        is_allowed = is_split & (self._bands.counts[tree.column] > 1)
        return tree if np.array_equal(is_allowed, is_split) else keep_splits(tree, is_allowed)

    def _make_task(
        self, state: GroveState, progress: ProposalState, model: Trees, proposed: Sequence[Tree]
    ) -> ProposalTask:
        """Return the round's task, which brings the sites the model's latest change and asks for their totals."""
        # The additive model is sent until the sites have its final form.
        additive = None
        if progress.fit is not None:
            leaves = self._additive.fine_bands
            scores = self._additive.compute_scores(progress.fit.trial.array)
            additive = AdditiveScores(Tensor(leaves.of_bin), Tensor(scores[:, leaves.exists]))

        number = state.round + 1
        new_trees = model.trees[len(model.trees) - progress.n_new_trees :]
        asks_for_trees = progress.is_fitted and number < self._rounds

        return ProposalTask(
            *self._summation.make_task_header(state),
            number=number,
            bands=Tensor(self._bands.of_bin),
            additive=additive,
            grown=encode_without_covers(model, new_trees, has_edges=number == 1),
            proposed=encode_without_covers(model, proposed, has_edges=False),
            rate=self._choose_rate(proposed),
            proposers=_choose_proposers(state.parties, progress.too_small, number) if asks_for_trees else {},
            min_people=self.min_people,
            pooled_people=self._pooled_people,
            asks_for_loss=self._may_stop and progress.held_out_people >= self.min_people,
            step=float(self._units[0]),
            hessian_step=float(self._units[1]),
        )

    async def _receive_proposals(self, task: ProposalTask) -> dict[str, Params | None]:
        """Return the valid answers of the task's proposers, in their order; None for a site that is too small.

        A site sends its proposal before its part of the sum, so this only empties the inbox, and does not wait.
        """
        answers: dict[str, Params | None] = {}
        while True:
            try:
                site, message = await self._summation.me.recv(ProposedSplits, within=0.0)
            except DeadlineExpired:
                return {site: answers[site] for site in task.proposers if site in answers}

            is_expected = site in task.proposers and message.round >= task.round
            if is_expected and (message.trees is None or self._is_valid(message.trees, task.proposers[site])):
                answers[site] = message.trees

    def _is_valid(self, trees: Params, n_trees: int) -> bool:
        """Return whether a proposal fits the model and the plan. A faulty site must not end the run."""
        try:
            proposal = self._decode(trees)
        except ConfigError:
            return False

        max_nodes = 2 ** (self._learner.max_depth + 1)
        bins = self._empty_model.bins
        has_same_bins = (len(proposal.bins.edges), proposal.bins.count) == (len(bins.edges), bins.count)
        has_all_trees = len(proposal.trees) == n_trees * self._outputs
        return has_same_bins and has_all_trees and all(len(tree.column) < max_nodes for tree in proposal.trees)

    def _decode(self, trees: Params) -> Trees:
        return decode_trees(trees, self._learner.loss, bins=self._empty_model.bins.count)

    def _read_bands(self, totals: Totals) -> tuple[Array, Array]:
        """Return the gradients and the Hessians, each in the shape (outputs, columns, bands)."""
        sums = self._bands.split_by_column(totals.bands * self._units[:, None])
        return sums[:, 0], sums[:, 1]

    def _fit_additive_model(self, progress: ProposalState, totals: Totals, number: int) -> tuple[Params, ProposalState]:
        """Take one fitting step of the additive model. Its new trees replace those of the previous round."""
        assert progress.fit is not None
        gradients, hessians = self._read_bands(totals)
        is_last = number >= min(MAX_STEPS, math.ceil(self._rounds / 2))  # the other half is left for the trees
        fit = self._additive.advance(progress.fit, gradients, hessians, is_last=is_last)
        trees = self._additive.make_trees(fit.trial.array, hessians)

        progress = structs.replace(progress, fit=fit, is_fitted=fit.has_converged or is_last)
        return encode_trees(replace(self._empty_model, trees=trees)), progress

    def _add_trees(
        self,
        state: GroveState,
        progress: ProposalState,
        model: Trees,
        proposed: Sequence[Tree],
        totals: Totals,
        loss: float | None,
    ) -> tuple[RoundResult, ProposalState]:
        """Add the proposed trees and the corrections, or stop with the model that the stopping rule keeps."""
        best, kept = _choose_best_and_kept(progress, model, loss, state.round)
        progress = structs.replace(progress, best=best, kept=kept)

        rounds_since_best = state.round - best.round
        has_stalled_at_end = state.round + 1 == self._rounds and rounds_since_best > 0
        if rounds_since_best >= PATIENCE or has_stalled_at_end:
            params = encode_trees(replace(model, trees=model.trees[: kept.n_trees]))
            return RoundResult(params, loss, kept.round), structs.replace(progress, is_finished=True)

        trees = self._fit_trees(proposed, totals)
        progress = structs.replace(progress, fit=None, n_new_trees=len(trees))
        return RoundResult(append_trees(state.params, model, trees), loss), progress

    def _choose_rate(self, proposed: Sequence[Tree]) -> float:
        """Return the learning rate of a round with these trees."""
        return limit_learning_rate(self._learner.learning_rate, len(proposed) // self._outputs)

    def _fit_trees(self, proposed: Sequence[Tree], totals: Totals) -> list[Tree]:
        """Fit the proposed trees' leaves, add the correction trees, and drop the trees that only fit noise."""
        outputs = self._outputs
        rate = self._choose_rate(proposed)

        # An output's dispersion measures the noise in its gradients, by which the steps are shrunk. The bands of any
        # one column cover all rows, so the first column gives the total Hessian.
        gradients, hessians = self._read_bands(totals)
        total_hessians = hessians[:, 0].sum(axis=1)
        dispersions = from_limbs(totals.squares) / np.maximum(total_hessians, np.finfo(float).tiny)

        # The totals list the leaves of all trees in order. The third value of a leaf, its row count, has the unit 1.
        trees = []
        remaining_sums = totals.leaves * np.append(self._units, 1.0)
        for index, tree in enumerate(proposed):
            n_leaves = (tree.column < 0).sum()
            leaf_sums, remaining_sums = np.split(remaining_sums, [n_leaves])
            trees.append(fit_leaves(tree, leaf_sums, dispersions[index % outputs], self._learner.limits, rate))

        trees += self._correct_columns(gradients, hessians, dispersions, rate)
        return _drop_trees_without_gain(trees, outputs)

    def _correct_columns(self, gradients: Array, hessians: Array, dispersions: Array, rate: float) -> list[Tree]:
        """Return trees that correct each output in the columns whose bands it fits worst."""
        # Each column's Newton step by band, and the fall of the loss that it would bring if it were taken alone.
        steps, loss_falls = self._additive.fit_columns_apart(gradients, hessians)
        worst_columns = np.argsort(-loss_falls, axis=1, kind="stable")[:, :CORRECTIONS_PER_ROUND]

        # The less a step stands out from the noise, the more it is shrunk.
        shrinkage = compute_confirmed_shares(2 * loss_falls, dispersions[:, None])
        scores = rate * shrinkage[..., None] * steps

        trees = []
        for columns in worst_columns.T.tolist():
            for output, column in enumerate(columns):
                trees.append(self._correction_trees.make(column, scores[output, column], hessians[output, column]))
        return trees


def _choose_best_and_kept(
    progress: ProposalState, model: Trees, loss: float | None, round: int
) -> tuple[Validation, Validation]:
    """Update the two models that early stopping tracks, given the held-out loss of the model after ``round``.

    The *best* model is the last one that has clearly lowered the loss, and the patience counts from its round. The
    *kept* model is the result if the training stops: the largest that the held-out rows cannot show to be worse.
    """
    current = Validation(math.inf if loss is None else loss, round, len(model.trees))
    best = progress.best
    if best is None or _is_better(best, loss, len(model.trees)):
        return current, current

    rule = StoppingRule(progress.held_out_people, is_log_likelihood=model.loss in LOG_LIKELIHOODS)
    if loss is not None and rule.is_near_best(loss, best.loss):
        return best, current
    return best, progress.kept or best


def _is_better(best: Validation, loss: float | None, n_trees: int) -> bool:
    """Return whether a model is better than the best one so far.

    Without a held-out loss, a model counts as better if it has more trees, because the pooled sums have confirmed each.
    """
    if loss is None:
        return n_trees > best.n_trees
    return loss < (1 - _MIN_IMPROVEMENT) * best.loss


def _drop_trees_without_gain(trees: Sequence[Tree], outputs: int) -> list[Tree]:
    """Return the trees without those that only fit noise.

    The trees take the outputs in turn, so one can be left out only together with those of the other outputs.
    """
    useful_trees: list[Tree] = []
    for first in range(0, len(trees), outputs):
        group = trees[first : first + outputs]
        if any(tree.gain.any() for tree in group):
            useful_trees += group
    return useful_trees


def _choose_proposers(sites: Sequence[str], too_small: Sequence[str], number: int) -> dict[str, int]:
    """Return how many trees each site proposes in a round. The sites take turns.

    >>> _choose_proposers(["north", "south", "west"], too_small=["west"], number=1)
    {'south': 2, 'north': 1}
    """
    able = [site for site in sites if site not in too_small]
    if not able:
        return {}

    n_trees = count_proposed_trees(len(able))
    proposers: dict[str, int] = {}
    for turn in range(number * n_trees, (number + 1) * n_trees):
        site = able[turn % len(able)]
        proposers[site] = proposers.get(site, 0) + 1
    return proposers


def _read_mean_loss(totals: Totals) -> float | None:
    """Return the mean loss on all sites' held-out rows; None if the sites have not summed it."""
    total_loss, total_weight = from_limbs(totals.held_out[1:])
    return float(total_loss / total_weight) if total_weight > 0 else None
