"""Boosting on one party's rows with a plan's tree learner, without a protocol."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count

import numpy as np

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.boosting import kernels
from hansa.learners.boosting.additive import MAX_STEPS, AdditiveModel
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.boosted_trees import BoostedTrees, get_weights
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.leaf_shrinkage import fit_leaves, sum_by_node
from hansa.learners.boosting.losses import LOSSES, fit_survival_start
from hansa.learners.boosting.pruning import estimate_dispersion, prune_weak_splits


def boost_locally(
    learner: GrowsTrees,
    like: Params,
    train: Examples,
    key: Key,
    *,
    starts_additive: bool = False,
    additive_bends: bool = False,
) -> Iterator[Trees]:
    """Yield the ensemble after 0, 1, 2 and more rounds, without end.

    The model ``like`` gives the loss and the classes, which these rows may not all have. All else comes from the rows.
    With ``starts_additive``, it follows a run with proposed trees: the first round fits an additive model, and the later trees
    are pruned and shrunk. It needs no corrections of single columns, because its trees see all the rows. With
    ``additive_bends``, that additive model has bends.
    """
    if isinstance(learner, BoostedTrees):
        learner = learner.for_model(like)

    train = train.drop_zero_weights()
    template = learner.form.trees(like)
    outputs = len(template.start)
    y = learner.form.targets(outputs, train)
    weights = get_weights(train)

    fitted = Bins.of(train.x, learner.form.count_value_bins(len(train)) + 1, weights=train.weights)
    bins = replace(fitted, count=learner.form.max_bins)
    kernels.expect_table(len(train), len(bins.edges))
    codes = bins.codes(train.x)

    classes = 0 if learner.form.numbers else max(outputs, 2)
    start = _fit_base_score(template, classes, y, weights / weights.mean())
    model = replace(template, bins=bins, start=start, trees=())
    scores = np.tile(start, (len(train), 1))

    for round in count(1):
        yield model

        rng = key.child("fit", round)
        if starts_additive and round == 1:
            trees = _fit_additive_model(model, codes, y, weights, learner.form, additive_bends)
        elif train.weights is None:
            trees = learner.grow(model, codes, y, scores, rng)
        else:
            trees = learner.grow(model, codes, y, scores, rng, weights=weights)

        if starts_additive and round > 1:
            grad_hess = LOSSES[model.loss].differentiate(scores, y, weights)
            trees = _remove_noise(learner.form, trees, codes, grad_hess, train.persons)

        for index, tree in enumerate(trees):
            scores[:, index % outputs] += tree.value[tree.leaves(codes)]
        model = replace(model, trees=(*model.trees, *trees))


def _fit_additive_model(
    model: Trees, codes: Array, y: Array, weights: Array, learner: BoostedTrees, has_bends: bool
) -> Sequence[Tree]:
    """Return the trees that add the additive model to a base score."""
    bin_rows = np.array([np.bincount(column, minlength=model.bins.count) for column in codes], np.float64)
    bands = Bands.choose(bin_rows, learner.min_samples_leaf)
    additive = AdditiveModel(
        bands, model.bins.edges, bin_rows, float(weights.mean()), learner.limits.max_step, has_bends=has_bends
    )

    def sum_by_band(terms: Array) -> Array:
        by_bin = np.array([np.bincount(column, terms, model.bins.count) for column in codes])
        return bands.split_by_column(bands.add_up(by_bin))

    fit = additive.start(len(model.start))
    steps = 0
    while True:
        by_band = additive.compute_scores(fit.trial.array)[:, additive.fine_bands.exists]
        scores = model.start + additive.fine_bands.look_up(by_band, codes)
        row_gradients, row_hessians = LOSSES[model.loss].differentiate(scores, y, weights).T

        gradients = np.array([sum_by_band(terms) for terms in row_gradients])
        hessians = np.array([sum_by_band(terms) for terms in row_hessians])
        fit = additive.advance(fit, gradients, hessians)

        steps += 1
        if fit.has_converged or steps == MAX_STEPS:
            return additive.make_trees(fit.trial.array, hessians)


def _remove_noise(
    learner: BoostedTrees, trees: Sequence[Tree], codes: Array, grad_hess: Array, persons: Array | None
) -> list[Tree]:
    """Return one round's trees, one for each output, without their weak splits and with shrunk leaf values."""
    dispersion = estimate_dispersion(grad_hess, persons)

    refitted = []
    for output, tree in enumerate(trees):
        pruned = prune_weak_splits(tree, dispersion)
        leaf_sums = sum_by_node(pruned, pruned.leaves(codes), grad_hess[:, output])[pruned.column < 0]
        refitted.append(fit_leaves(pruned, leaf_sums, dispersion, learner.limits, learner.learning_rate))
    return refitted


def _fit_base_score(template: Trees, classes: int, y: Array, weights: Array) -> Array:
    """Return the best constant score, which also covers the classes that ``y`` lacks."""
    if template.loss == "survival":
        return fit_survival_start(y, weights, len(template.start))

    loss = LOSSES[template.loss]
    if classes:
        return loss.start(np.arange(classes), np.bincount(y, weights, classes))
    return loss.start(y, weights)
