"""Differentially private boosting with random splits, which is how trees meet a ``[privacy]`` budget.

Choosing splits from noisy histograms spends the budget on every feature and level. Here the server draws each tree's splits
from the columns' public ranges, so that a round releases only the sums G and H of each leaf's gradients and Hessians. Each
client adds Gaussian noise to its own, and with sigma the standard deviation of all clients' noise together, a leaf's value is

    w = -G / (max(H, 0) + l2 + 4 sigma)

A row is in one leaf of each tree. Its vector of gradients and Hessians is clipped, so the clip norm is the L2 sensitivity
whatever trees the server sends. The k rows of one person count 1/k each, so that the same bound holds for that person at a
site. Rounds compose as in :class:`~hansa.aggregation.dp.record_level.RecordLevelDP`.

Source: Maddock, Cormode, Wang, Maple and Jha, "Federated Boosted Decision Trees with Differential Privacy", CCS 2022 (totally
random trees with Newton updates and uniform split candidates). Unlike there, every client adds the full noise, and the
regularization follows from it. In a regression, clipping makes the squared error a Huber-like loss.
:mod:`.guided_splits` departs further, in the choice of features and in the leaves' values.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.horizontal.gbdt.dp_histograms import compute_shares, require_unweighted
from hansa.horizontal.gbdt.guided_splits import fit_leaf_values, score_splits
from hansa.horizontal.gbdt.public_ranges import PublicRanges
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.losses import LOSSES

_MAX_DEPTH: Final = 10
MAX_SPARE_ROUNDS: Final = 5
"""How many repetitions of a round, after a dropout or an interruption, the budget covers at most."""
_NOISE_PENALTY: Final = 4.0
"""The L2 penalty in standard deviations of the noise, which keeps the value of an empty leaf small."""
_UNUSED_SETTINGS: Final = ("max_leaves", "min_samples_leaf", "min_split_gain", "subsample", "colsample_bynode")


@final
@dataclass(frozen=True)
class RandomTrees:
    """The DP mechanism of one run, known to the server and the clients.

    Raises:
        ConfigError: the learner has a setting that random splits cannot follow.
    """

    rows: RecordLevelDP
    ranges: PublicRanges
    learner: BoostedTrees
    rounds: int
    spare_rounds: int = MAX_SPARE_ROUNDS

    releases_per_round = 1

    def __post_init__(self) -> None:
        learner = self.learner
        unused = [name for name in _UNUSED_SETTINGS if getattr(learner, name) != getattr(BoostedTrees(), name)]
        if unused:
            raise ConfigError(f"privacy: private trees split at random; remove {' and '.join(unused)} from [learner]")
        if learner.max_depth > _MAX_DEPTH:
            raise ConfigError(f"privacy: private trees are complete; set max_depth to at most {_MAX_DEPTH}")
        if learner.loss not in ("log_loss", "squared_error", "survival"):
            raise ConfigError(
                f"privacy: trees support the losses 'log_loss', 'squared_error' and 'survival', not {learner.loss!r}"
            )
        if learner.loss == "squared_error" and not self.ranges.are_learned:
            self.ranges.get_target_scale()

    @property
    def answers(self) -> int:
        """The maximum number of releases per client. The setup counts, since a node's ledger cannot tell it from a round."""
        return 1 + self.rounds + self.spare_rounds

    def compute_std(self, model: Trees) -> float:
        """Return the standard deviation of one client's noise on each of :meth:`sum_leaves`."""
        return self.rows.deviation(_get_clip_norm(model), self.answers)

    def _get_units(self, model: Trees) -> Array:
        """Return the units of a gradient and a Hessian, in which an ordinary row is just within the clip norm."""
        if model.loss != "squared_error":
            return np.array([1.0, 0.5])

        _, spread = self.ranges.get_target_scale()
        return np.array([spread, 4.0])

    def sum_leaves(self, growing: Trees, data: Examples, codes: Array, scores: Array) -> Array:
        """Return a client's clipped G and H for each node of each tree, shape (nodes, 2); 0 unless it is a leaf."""
        require_unweighted(data)

        # An error would reveal a row, so an invalid target or score only gives a meaningless vector within the bound.
        with np.errstate(all="ignore"):
            y = data.y / growing.horizon if growing.loss == "survival" else data.y
            vectors = LOSSES[growing.loss].differentiate(scores, y, np.ones(len(data))) / self._get_units(growing)
            norms = np.linalg.norm(vectors, axis=(1, 2), keepdims=True)
            vectors = np.nan_to_num(vectors / np.maximum(norms / _get_clip_norm(growing), 1.0))

        vectors *= compute_shares(data)[:, None, None]

        sums = []
        for tree, terms in zip(growing.trees, vectors.swapaxes(0, 1), strict=True):
            node_sums = np.zeros((len(tree.column), 2))
            np.add.at(node_sums, tree.leaves(codes), terms)
            sums.append(node_sums)
        return np.concatenate(sums)

    def draw(self, model: Trees, chances: Array, rng: Key) -> Tree:
        """Return a complete tree without leaf values, in which each feature is chosen in proportion to its chance."""
        generator = rng.generator()
        n_splits = 2**self.learner.max_depth - 1
        nodes = np.arange(2 * n_splits + 1)
        is_split = nodes < n_splits

        columns = generator.choice(len(chances), len(nodes), p=chances / chances.sum())
        left = np.arange(model.bins.count) <= generator.integers(model.bins.count - 2, size=(len(nodes), 1))
        left[:, -1] = generator.random(len(nodes)) < 0.5  # the direction of missing values

        return Tree(
            column=np.where(is_split, columns, -1),
            left=left & is_split[:, None],
            child=np.where(is_split, 2 * nodes + 1, nodes),
            value=np.zeros(len(nodes)),
            gain=np.zeros(len(nodes)),
        )

    def fit_leaves(self, model: Trees, tree: Tree, noisy_sums: Array, parties: int) -> Tree:
        """Return a tree of :meth:`draw` with its leaf values and gains, given the total of the clients' sums for it."""
        splits = np.flatnonzero(tree.column >= 0)
        sums = noisy_sums * self._get_units(model)
        for node in splits[::-1]:
            sums[node] = sums[2 * node + 1] + sums[2 * node + 2]

        gradients, hessians = sums.T
        std = self.compute_std(model) * math.sqrt(parties)
        penalty = self.learner.l2 + _NOISE_PENALTY * std
        steps = -gradients / (np.maximum(hessians, 0.0) + penalty)

        reductions = -gradients * steps / 2
        gain = np.zeros(len(steps))
        gain[splits] = np.maximum(reductions[1::2] + reductions[2::2] - reductions[splits], 0.0)

        is_leaf = tree.column < 0
        values = np.zeros(len(steps))
        values[is_leaf] = fit_leaf_values(
            gradients[is_leaf], hessians[is_leaf], std, penalty, self.learner.learning_rate
        )
        return replace(tree, value=values, gain=gain)

    def score_features(self, model: Trees, tree: Tree, noisy_sums: Array, parties: int) -> Array:
        """Return the evidence of a tree's splits for each feature, shape (features, 2), given the same as :meth:`fit_leaves`."""
        is_leaf = tree.column < 0
        gradients, hessians = noisy_sums[is_leaf].T
        _, hessian_unit = self._get_units(model)
        by_split = score_splits(gradients, hessians * hessian_unit, self.compute_std(model) * math.sqrt(parties))

        evidence = np.zeros((len(model.bins.edges), 2))
        np.add.at(evidence, tree.column[~is_leaf], by_split)
        return evidence


def _get_clip_norm(model: Trees) -> float:
    """Return the bound on a row's vector: the largest norm of the log loss's gradient."""
    return 1.0 if len(model.start) == 1 else math.sqrt(2)
