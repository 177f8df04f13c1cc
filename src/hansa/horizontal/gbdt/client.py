"""The client side of horizontal GBDT: the local sums and gradient histograms that answer the server's requests.

A client's program answers one request and ends. :mod:`~hansa.horizontal.gbdt.local_rows` keeps each row's raw score between
requests, so the server sends only the trees that are new. A request's ``number`` is the boosting round, and its ``round`` is
its sequence number among all requests.

:mod:`hansa.horizontal.gbdt.server` has the server's side, the references and the threat model.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final, cast

import numpy as np
from msgspec.structs import replace as replaced

from hansa.aggregation.statistics.quantile_search import QuantileSearch
from hansa.aggregation.statistics.wide_sums import sum_to_limbs
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation, Withdraw
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import DeadlineExpired, MessageError
from hansa.horizontal.engine.algorithm import Algorithm
from hansa.horizontal.engine.client_evaluation import evaluate
from hansa.horizontal.engine.evaluation import EvaluateTask
from hansa.horizontal.engine.local_baselines import PersonalizationBaselines
from hansa.horizontal.engine.noised_evaluation import NoisedEvaluator, NoisedScoresTask
from hansa.horizontal.gbdt import compact
from hansa.horizontal.gbdt.bagging_cyclic import OwnTrees, TreeTask, grow_local_trees
from hansa.horizontal.gbdt.dp_histograms import HistogramNoise, compute_shares, require_unanswered, require_unweighted
from hansa.horizontal.gbdt.local_rows import (
    GRADIENTS,
    SORTED_COLUMNS,
    BoostingState,
    ClientState,
    LocalRows,
    RowScores,
    decode_request,
)
from hansa.horizontal.gbdt.pooled_checks import send_notice
from hansa.horizontal.gbdt.proposals.messages import ProposalTask
from hansa.horizontal.gbdt.proposals.site import answer_proposal_task, choose_checks
from hansa.horizontal.gbdt.random_trees import RandomTrees
from hansa.horizontal.gbdt.setup import SortedColumn, count_for_binning
from hansa.horizontal.gbdt.site_checks import SiteChecks
from hansa.horizontal.gbdt.tasks import BinTask, LeafTask, MedianTask, RangeTask, SumTask, make_exact_sum
from hansa.learners.boosting import grower, kernels
from hansa.learners.boosting.boosted_trees import BoostedTrees, get_weights
from hansa.learners.boosting.bundles import BundledCodes
from hansa.learners.boosting.encoding import INFERRED_LOSS, encode_without_covers
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.losses import LOSSES

_PLAIN: Final = Algorithm(lambda params, slots, *_: (params.flat, slots))
"""An algorithm without personalization, so that a client evaluates the model that it receives."""


async def run_tree_client(
    learner: GrowsTrees,
    aggregation: Aggregation[Any, Any],
    me: Party,
    *,
    comparison: PersonalizationBaselines | None = None,
    pools_scores: bool = False,
) -> None:
    """Run the client program for bagging or cyclic training: answer one request."""
    # The request that started this program has already arrived, so a timeout means that it is of another kind.
    try:
        server, task = await me.recv(TreeTask, within=0.0)
    except DeadlineExpired:
        # The setup and the evaluation are those of histogram-based training.
        await run_histogram_client(learner, aggregation, None, me, comparison=comparison, pools_scores=pools_scores)
        return

    try:
        if isinstance(learner, BoostedTrees):
            learner = learner.for_model(task.grown)

        state = await _update_scores(learner.form, me, task, has_pooled_bins=True)
        rng = me.rng("rows", task.number)
        rows = LocalRows.of(me)
        codes = rows.bin(state)
        trees = await me.compute(grow_local_trees, learner, rows.data, codes, state.scores.array, task, rng)

        checks = SiteChecks.of(me, aggregation)
        pruned = None if checks is None else await me.compute(_prune_trees, checks, learner, rows.data, codes, trees)
        if checks is not None and pruned is not None:
            await send_notice(me, server, checks.min_rows, is_altered=True)
            trees = pruned
    except Exception as error:
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise

    await me.send(server, OwnTrees(task.round, trees))


def _prune_trees(checks: SiteChecks, learner: GrowsTrees, data: Examples, codes: Array, grown: Params) -> Params | None:
    """Return the trees that a client grew, without their leaves of too few people; None if they have no such leaf."""
    model = learner.form.trees(grown)
    pruned = [checks.prune(tree, learner, codes, data.persons) for tree in model.trees]
    if all(after is before for after, before in zip(pruned, model.trees, strict=True)):
        return None
    return encode_without_covers(model, pruned)


async def run_histogram_client(
    learner: GrowsTrees,
    aggregation: Aggregation[Any, Any],
    noise: HistogramNoise | RandomTrees | None,
    me: Party,
    *,
    comparison: PersonalizationBaselines | None = None,
    pools_scores: bool = False,
    noised_evaluator: NoisedEvaluator | None = None,
    proposes_trees: bool = False,
    evaluates_in_bands: bool = False,
) -> None:
    """Run the client program for training on sums: answer one request."""
    server, task = await me.recv((SumTask, EvaluateTask, NoisedScoresTask), within=None)
    if isinstance(task, NoisedScoresTask) and noised_evaluator is not None:
        answered = None
        if isinstance(me.saved, ClientState) and me.saved.answered < noised_evaluator.round:
            answered = replaced(me.saved, answered=noised_evaluator.round)
        await noised_evaluator.answer(me, server, task, answered)
        return

    # A node accepts a plan with noise only if the noise may replace its checks.
    node_checks = SiteChecks.of(me, aggregation) if noise is None else None
    checks = choose_checks(node_checks) if proposes_trees else node_checks

    if isinstance(task, EvaluateTask):
        LocalRows.of(me).forget(GRADIENTS)  # their round has ended, and scoring a long table needs the memory

        # A local model must be grown by the plan's own library.
        evaluator = learner.form if comparison is None else cast(Learner, learner)
        await evaluate(
            algorithm=_PLAIN,
            learner=evaluator,
            comparison=comparison,
            pools_scores=pools_scores,
            me=me,
            server=server,
            task=task,
            aggregation=aggregation,
            is_private=noise is not None,
            expects_sum=True,
            min_people=choose_checks(node_checks).min_rows if evaluates_in_bands else 0,
        )
        return

    assert isinstance(task, BinTask | RangeTask | LeafTask | MedianTask | ProposalTask)
    if not isinstance(task, BinTask | RangeTask) and _is_past_round(me, task.number):
        await me.send(server, Withdraw(task.round, "MessageError"))  # The task is a delayed duplicate.
        return

    try:
        if isinstance(task, ProposalTask):
            await answer_proposal_task(learner.form, aggregation, choose_checks(node_checks), me, server, task)
            return

        if node_checks is not None and isinstance(task, BinTask):
            await send_notice(me, server, node_checks.min_rows, node_checks.alters_sums(LocalRows.of(me).data))

        local_sums = await _compute_local_sums(learner.form, noise, checks, me, task)
        await make_exact_sum(aggregation, task, local_sums.size).contribute(me, server, local_sums.ravel())
    except Exception as error:
        # Withdraw so that the server stops waiting. The runtime keeps the traceback for the client's owner.
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise


def _is_past_round(me: Party, boosting_round: int) -> bool:
    """Return whether the client's scores have already advanced beyond a boosting round."""
    return isinstance(me.saved, ClientState) and boosting_round < me.saved.number


async def _compute_local_sums(
    learner: BoostedTrees,
    noise: HistogramNoise | RandomTrees | None,
    checks: SiteChecks | None,
    me: Party,
    task: BinTask | RangeTask | LeafTask | MedianTask,
) -> Array:
    """Return the client's contribution to the sum that a task requests."""
    if isinstance(task, RangeTask):
        assert isinstance(noise, RandomTrees)
        ranges = noise.ranges.look_up(me.data).ravel()
        return sum_to_limbs(ranges, np.arange(len(ranges)), len(ranges))

    rows = LocalRows.of(me)
    if isinstance(task, BinTask):
        if learner.infers_loss and not task.outputs:
            learner = replace(learner, loss=INFERRED_LOSS)
        return await rows.compute(me, _count_for_binning, learner, rows, task, checks)

    state = await _update_scores(learner, me, task, has_pooled_bins=not isinstance(noise, RandomTrees))

    rng = me.rng("rows", task.number)
    if isinstance(task, MedianTask):
        return await rows.compute(me, _count_residuals, learner, rows, state, task, rng, checks)
    if noise is None:
        return await rows.compute(me, _answer_exactly, learner.for_model(task.growing), rows, state, task, rng, checks)

    if isinstance(noise, RandomTrees):
        require_unanswered(task.round, state.answered, noise.answers)
        await me.save(replaced(state, answered=task.round))  # before the release, so that no request is answered twice

        growing = decode_request(learner, task.growing)
        sums = await me.compute(noise.sum_leaves, growing, rows.data, rows.bin(state), state.scores.array)
        return np.rint(noise.rows.hidden(me, sums.ravel(), noise.compute_std(growing), task.round) / task.step)

    histograms = await rows.compute(me, _build_bounded_histograms, learner, rows, state, task, rng)
    return await _add_noise(noise, me, state, task, histograms)


def _count_for_binning(learner: BoostedTrees, rows: LocalRows, task: BinTask, checks: SiteChecks | None) -> Array:
    """Answer a round of the search for bins, with the columns that earlier rounds have sorted."""
    sorted_columns = rows.recall(SORTED_COLUMNS, (learner.loss, checks, task.weight_step), dict[int, SortedColumn])
    return count_for_binning(learner, rows.data, task, checks, sorted_columns)


async def _update_scores(
    learner: BoostedTrees, me: Party, task: LeafTask | TreeTask | MedianTask, *, has_pooled_bins: bool
) -> ClientState:
    """Return the client's state advanced to the task's boosting round; it is saved once per round."""
    state = me.saved if isinstance(me.saved, ClientState) else None
    if state is not None and state.number == task.number:
        return state

    # A task brings the previous round's trees, or in cyclic training those of all earlier rounds.
    grown = None if isinstance(task, MedianTask) else task.grown
    from_scratch = isinstance(task, TreeTask) and task.whole
    next_number = 1 if state is None else state.number + 1
    can_catch_up = from_scratch or task.number == next_number
    if grown is None or not can_catch_up:
        raise MessageError(f"trees of round {task.number}, and this party has no scores of the round before")

    if state is None and has_pooled_bins:
        me.compare_with_pooled(decode_request(learner, grown).bins.edges)

    if from_scratch and state is not None:
        base_score = learner.trees(grown).start
        state = replaced(state, scores=Tensor(np.tile(base_score, (len(state.scores.array), 1))))

    rows = LocalRows.of(me)
    state = await rows.compute(me, _add_trees, learner, rows, state, task.number, grown)
    await me.save(state)
    return state


def _add_trees(
    learner: BoostedTrees, rows: LocalRows, state: ClientState | None, number: int, grown: Params
) -> ClientState:
    """Return the state with the scores of the trees ``grown`` added. The first call also fixes the bins."""
    rows.forget(GRADIENTS)
    model = decode_request(learner, grown)
    scores = np.tile(model.start, (len(rows.data), 1))
    if state is None:
        state = BoostingState(number=0, base_model=encode_without_covers(model, ()), scores=Tensor(scores.copy()))

    codes = rows.bin(state)
    for index, tree in enumerate(model.trees):
        scores[:, index % len(model.start)] += tree.value.take(rows.route(codes, index, tree))

    # The state's scores already include the base score. Every release rounds in this order, so that their sums agree.
    scores -= model.start
    scores += state.scores.array
    return replaced(state, number=number, scores=Tensor(scores))


async def _add_noise(noise: HistogramNoise, me: Party, state: ClientState, task: LeafTask, sums: Array) -> Array:
    """Return the client's histograms with DP noise, rounded to fixed-point units."""
    units = task.units  # those of the gradient, the Hessian and the count
    leaves = task.leaves.array  # a tree and a node per row
    noise.require_allowed(task.round, state.answered, leaves, units[:2])
    await me.save(replaced(state, answered=task.round))  # before the release, so that no request is answered twice

    n_trees = len(np.unique(leaves[:, 0]))
    return np.rint(noise.add_noise(me, sums * units, task.round, n_trees) / units)


def _answer_exactly(
    learner: BoostedTrees, rows: LocalRows, state: ClientState, task: LeafTask, rng: Key, checks: SiteChecks | None
) -> Array:
    """Return a client's histograms in the form that the task asks for."""
    histograms = build_histograms(learner, rows, state, task, rng, checks)
    mask = task.told.get(compact.MASK_KEY)
    if mask is None:
        return histograms
    return compact.compress(histograms, compact.list_cells(mask, learner.max_bins), task.told.get(compact.RADIX_KEY))


def build_histograms(
    learner: BoostedTrees,
    rows: LocalRows,
    state: ClientState,
    task: LeafTask,
    rng: Key,
    checks: SiteChecks | None = None,
) -> Array:
    """Return a client's (gradient, Hessian, count) histograms in fixed point, shape (leaves, columns, bins, 3)."""
    growing = decode_request(learner, task.growing)
    codes = rows.bin(state)
    bundled = rows.recall("bundles", (codes, growing.bins.count), lambda: BundledCodes.of(codes, growing.bins.count))

    scores = state.scores.array
    inputs = (scores, growing.loss, task.units)
    grad_hess = rows.recall(GRADIENTS, inputs, lambda: _compute_grad_hess(learner, growing, rows, scores, task))

    build: Callable[..., Array] = grower.build_histograms
    if checks is not None:
        persons = rows.recall("persons", (), lambda: rows.data.persons)
        leaf_size = learner.min_samples_leaf
        is_counted = rows.recall(
            "counted", (checks.min_rows, leaf_size), lambda: checks.select_counted(persons, leaf_size)
        )
        build = partial(checks.build_histograms, persons=persons, is_counted=is_counted)

    histograms = []
    for tree, requested in groupby(task.leaves.array.tolist(), key=lambda leaf: leaf[0]):
        nodes = [node for _, node in requested]
        leaves = _select_leaves(_route_sample(learner, rows, growing, tree, codes, rng), nodes)

        # There is one base score per output, and the trees take the outputs in turn.
        histograms.append(build(bundled, leaves, grad_hess[:, tree % len(growing.start)], growing.bins.count))

    return histograms[0] if len(histograms) == 1 else np.concatenate(histograms)


def _select_leaves(row_leaves: Array, nodes: list[int]) -> grower.LeafRows:
    """Return the rows whose leaf is among ``nodes``. They stay in the table's order, so that it is read only once."""
    positions = {node: position for position, node in enumerate(nodes)}
    node_slots = [positions.get(node, -1) for node in range(row_leaves.max(initial=0) + 1)]
    node_slots.append(-1)  # for the rows outside the sample
    rows, slots = kernels.select_rows(row_leaves, np.array(node_slots, np.int32))
    return grower.LeafRows(rows, slots, len(nodes))


def _compute_grad_hess(learner: BoostedTrees, model: Trees, rows: LocalRows, scores: Array, task: LeafTask) -> Array:
    """Return each row's weighted gradients and Hessians in the task's fixed-point units, shape (rows, outputs, 2)."""
    outputs = len(model.start)
    y = rows.recall("targets", (learner.loss, learner.horizon, outputs), lambda: learner.targets(outputs, rows.data))
    weights = rows.recall("weights", (), lambda: get_weights(rows.data))
    with np.errstate(invalid="ignore"):
        grad_hess = LOSSES[model.loss].differentiate(scores, y, weights)

    # Infinite scores give NaN gradients, which no noise would mask.
    if not np.isfinite(grad_hess).all():
        np.nan_to_num(grad_hess, copy=False)

    grad_hess[..., 0] /= task.step
    grad_hess[..., 1] /= task.hessian_step
    return np.rint(grad_hess, out=grad_hess)


def _route_sample(learner: BoostedTrees, rows: LocalRows, growing: Trees, tree: int, codes: Array, rng: Key) -> Array:
    """Return each row's leaf in a growing tree, or -1 if the row is not in the tree's sample."""
    row_leaves = rows.route(codes, tree, growing.trees[tree])
    if learner.subsample < 1:
        row_leaves = row_leaves.copy()
        shuffled = rng.child("tree", tree).permutation(len(row_leaves))
        n_sampled = round(learner.subsample * len(row_leaves))
        row_leaves[shuffled[n_sampled:]] = -1
    return row_leaves


def _build_bounded_histograms(
    learner: BoostedTrees, rows: LocalRows, state: ClientState, task: LeafTask, rng: Key
) -> Array:
    """Build the histograms without rows whose label is outside the classes: under DP, an error would reveal one.

    Raises:
        ConfigError: the rows have sample weights, which would scale the sensitivity.
    """
    data = rows.data
    require_unweighted(data)
    if decode_request(learner, task.growing).is_loss_inferred:
        raise MessageError("the server asks for the gradients of another loss than the noise is calibrated for")

    outputs = len(decode_request(learner, task.growing).start)
    classes = np.arange(max(outputs, 2))  # a binary classifier has one output
    shares = compute_shares(data)
    if data.y.ndim == 1:
        shares[~np.isin(data.y, classes)] = 0.0
    if (shares == 1).all():
        return build_histograms(learner, rows, state, task, rng)

    # Sample weights would not scale the counts, so the rows of each share get histograms of their own.
    codes = rows.bin(state)
    histograms = np.zeros((len(task.leaves.array), len(codes), decode_request(learner, task.growing).bins.count, 3))
    for share in np.unique(shares[shares > 0]):
        chosen = np.flatnonzero(shares == share)
        part = RowScores(state.number, Tensor(codes.take(chosen, axis=1)), Tensor(state.scores.array[chosen]))
        histograms += share * build_histograms(learner, LocalRows(data.subset(chosen)), part, task, rng)

    return histograms


def _count_residuals(
    learner: BoostedTrees, local: LocalRows, state: ClientState, task: MedianTask, rng: Key, checks: SiteChecks | None
) -> Array:
    """Return the fixed-point weight of each leaf's residuals up to each threshold and in total, shape (leaves, 16)."""
    growing = decode_request(learner, task.growing)
    data = local.data
    leaves = task.leaves.array
    residuals = (learner.targets(1, data) - state.scores.array[:, 0]) / task.scale
    weights = np.rint(get_weights(data) / task.weight_step)
    order = np.argsort(residuals)
    persons = data.persons

    thresholds = QuantileSearch(task.low.array, task.high.array).thresholds[:, 0]
    sorted_row_leaves = [
        _route_sample(learner, local, growing, tree, local.bin(state), rng)[order] for tree in range(len(growing.trees))
    ]

    counts: list[Array] = []
    for (tree, node), leaf_thresholds in zip(leaves.tolist(), thresholds, strict=True):
        rows = order[sorted_row_leaves[tree] == node]  # by ascending residual
        leaf_residuals = residuals[rows]
        if checks is not None:
            rows = checks.select_rows(rows, persons)
            leaf_residuals = checks.coarsen(residuals[rows], None if persons is None else persons[rows])

        ranks = np.searchsorted(leaf_residuals, np.append(leaf_thresholds, np.inf), side="right")
        cumulative_weights = np.append(0.0, weights[rows].cumsum())
        counts.append(cumulative_weights[ranks])

    return np.stack(counts)
