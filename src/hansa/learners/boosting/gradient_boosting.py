"""Gradient boosting of decision trees on binned features [1], with optional GOSS [2].

Each round fits one tree per output to the gradients and Hessians of the loss at the current raw scores, and adds it,
scaled by the learning rate. :mod:`hansa.learners.boosting.grower` grows the trees.

References:
    [1] Friedman, "Greedy function approximation: A gradient boosting machine", Annals of Statistics 29(5), 2001.
    [2] Ke et al., "LightGBM", NIPS 2017.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.rng import Key
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners.boosting import kernels
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.grower import Growth, Limits, Tree, grow_tree, quantize, refit_medians
from hansa.learners.boosting.losses import LOG_LIKELIHOODS, LOSS_NAMES, LOSSES, LossName, get_max_step, resolve_loss
from hansa.learners.boosting.packed_trees import PackedTrees
from hansa.learners.training.stopping import StoppingRule

_FEW_ROWS: Final = 128
"""Up to this many rows, a loop over the trees spends most of its time on the overhead of NumPy's calls."""


class ValidationRows(NamedTuple):
    """The mask of the rows on which a training validates, and the number of their people."""

    mask: Array
    people: int


@final
@dataclass(frozen=True, eq=False)
class Trees:
    """A trained ensemble of boosted trees.

    Args:
        loss: a name in :data:`hansa.learners.boosting.losses.LOSSES`.
        bins: the bins of the features.
        start: the base score of each output.
        trees: the trees; tree ``i`` adds to output ``i % len(start)``.
        history: the mean validation loss after each round; empty if no rows were held out.
        is_loss_inferred: whether the targets chose the squared error, so that the model itself must record it.
        non_negative: whether a regression predicts 0 in place of a negative value.
        horizon: with the survival loss, the time by which it predicts the risk; 0 until a training has chosen it.
    """

    loss: str
    bins: Bins
    start: Array
    trees: Sequence[Tree]
    history: Sequence[float] = field(default=())
    is_loss_inferred: bool = field(default=False, kw_only=True)
    non_negative: bool = field(default=False, kw_only=True)
    horizon: float = field(default=0.0, kw_only=True)

    def scores(self, x: Array) -> Array:
        """Return the raw scores of rows, shape (rows, outputs)."""
        return self.scores_of(self.bins.codes(x))

    def scores_of(self, codes: Array) -> Array:
        """Return the raw scores, shape (rows, outputs), from bin indices of shape (columns, rows)."""
        has_whole_rounds = len(self.trees) % len(self.start) == 0
        if (
            isinstance(self.trees, PackedTrees)
            and has_whole_rounds
            and codes.shape[1] <= min(_FEW_ROWS, len(self.trees))
        ):
            return self.trees.score_together(codes, self.start)

        scores = np.tile(self.start, (codes.shape[1], 1))
        for index, tree in enumerate(self.trees):
            scores[:, index % len(self.start)] += tree.value[tree.leaves(codes)]
        return scores

    def predict(self, x: Array) -> Array:
        """Return the probability of class 1, shape (rows,), the probability of each class, or the regression values."""
        return LOSSES[self.loss].inverse_link(self.bound(self.scores(x)))

    @property
    def is_bounded(self) -> bool:
        """Whether negative scores become 0. The other losses give no negative predictions in the first place."""
        return self.non_negative and self.loss in ("squared_error", "absolute_error")

    def bound(self, scores: Array) -> Array:
        """Return the scores from which the predictions follow. Training uses the raw ones, so the trees stay the same."""
        return np.maximum(scores, 0.0) if self.is_bounded else scores

    def find_complete_features(self, min_splits: int = 16) -> Array:
        """Return a mask of the features that appear to have had no missing value in training, shape (columns,).

        The sites do not say which these are. But a split sends missing values to the left only if it has seen some, so
        a feature counts as complete if none of at least ``min_splits`` splits does.
        """
        splits = np.zeros((len(self.bins.edges), 2))
        for tree in self.trees:
            is_split = tree.column >= 0
            np.add.at(splits, (tree.column[is_split], tree.left[is_split, -1].astype(np.intp)), 1)

        is_complete: Array = (splits[:, 0] >= min_splits) & (splits[:, 1] == 0)
        return is_complete

    def importance(self) -> Array:
        """Return each feature's fraction of the total split gain, shape (columns,); zeros if there is no split."""
        gains: Array = np.zeros(len(self.bins.edges))
        for tree in self.trees:
            is_split = tree.column >= 0
            np.add.at(gains, tree.column[is_split], tree.gain[is_split])

        gains /= max(gains.sum(), np.finfo(float).tiny)
        return gains


@final
@dataclass(frozen=True)
class GradientBoosting(RecordsSettings):
    """The hyperparameters of gradient-boosted decision trees.

    >>> x = np.arange(200.0).reshape(100, 2)
    >>> model = GradientBoosting(rounds=20, min_samples_leaf=5).train(x, x[:, 0] > 70)
    >>> model.predict(np.array([[10.0, 11.0], [150.0, 151.0]])).round(1).tolist()
    [0.1, 0.9]

    Args:
        rounds: the maximum number of trees per output; with three or more classes, each class is an output.
        learning_rate: the shrinkage applied to each tree.
        max_depth: the maximum depth of a tree.
        max_leaves: the maximum number of leaves, for leaf-wise (best-first) growth; None grows level by level.
        max_bins: the number of bins per feature, up to 256; the last one holds missing values.
        categorical: the indices of the categorical features.
        loss: ``"log_loss"`` for classes numbered from 0, ``"squared_error"`` or ``"absolute_error"`` for regression,
            ``"poisson"`` for counts and rates, or ``"cox"`` for survival times, which are negative if censored.
        min_samples_leaf: the minimum number of rows in a leaf.
        min_split_gain: the gain that a split must exceed.
        l2: the L2 penalty on leaf values.
        validation_fraction: the fraction of rows held out as a validation set for early stopping; with 0, all
            rows train, and all rounds are kept.
        patience: stop after this many rounds without a lower validation loss. The model ends with the last round that the
            validation rows cannot tell from the best; see :mod:`hansa.learners.training.stopping`.
        top_rate, other_rate: gradient-based one-side sampling (GOSS): the fraction of rows kept for having the largest
            gradients, and the fraction of all rows sampled from the rest. Their sum is at most 1; ``top_rate=1`` keeps
            every row.
    """

    # No number of trees suits every table, so training stops on validation rows. Their loss is noisy, which calls for patience.
    rounds: int = 200
    learning_rate: float = 0.1
    # In SecureBoost the guest decrypts a sum for every leaf and bin, and each tells it something about a host's rows.
    max_depth: int = 4
    max_leaves: int | None = None
    max_bins: int = 32
    categorical: tuple[int, ...] = ()
    loss: LossName = "log_loss"
    min_samples_leaf: int = 20
    min_split_gain: float = 0.0
    l2: float = 1.0
    validation_fraction: float = 0.2
    patience: int = 20
    top_rate: float = 1.0
    other_rate: float = 0.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name in ("rounds", "max_depth", "min_samples_leaf", "patience"):
            validation.count(f"GradientBoosting.{name}", getattr(self, name))

        validation.positive("GradientBoosting.learning_rate", self.learning_rate)
        for name in ("min_split_gain", "l2"):
            validation.not_negative(f"GradientBoosting.{name}", getattr(self, name))

        validation.choice("GradientBoosting.loss", self.loss, LOSS_NAMES)
        validation.in_unit("GradientBoosting.validation_fraction", self.validation_fraction, one=False)
        validation.in_unit("GradientBoosting.top_rate", self.top_rate)
        validation.in_unit("GradientBoosting.other_rate", self.other_rate)
        if self.max_leaves is not None:
            validation.count("GradientBoosting.max_leaves", self.max_leaves, least=2)

        if not 3 <= self.max_bins <= 256:
            raise ConfigError(f"GradientBoosting.max_bins must be between 3 and 256, not {self.max_bins}")
        if not 0 < self.top_rate + self.other_rate <= 1:
            raise ConfigError(
                f"GradientBoosting.top_rate and other_rate are {self.top_rate} and {self.other_rate}; together they must be in (0, 1]"
            )

    @property
    def limits(self) -> Limits:
        """The constraints and regularization of each tree."""
        return Limits(
            depth=self.max_depth,
            leaves=self.max_leaves,
            min_samples_leaf=self.min_samples_leaf,
            min_split_gain=self.min_split_gain,
            l2=self.l2,
            max_step=get_max_step(self.loss),
        )

    def train(
        self,
        x: Array,
        y: Array,
        weights: Array | None = None,
        rng: Key | None = None,
        bins: Bins | None = None,
        *,
        validation_rows: ValidationRows | None = None,
    ) -> Trees:
        """Fit a model that predicts ``y`` from ``x``.

        *Guarantees*: the same data, settings and key give a bit-identical model.

        Args:
            x: the features, shape (rows, columns); NaN marks a missing value.
            y: class indices or regression targets, shape (rows,).
            weights: non-negative sample weights; None for equal weights. As in XGBoost they are not normalized, so
                their scale matters relative to ``l2`` and ``min_split_gain``.
            rng: the key for the validation split and for row sampling; None uses seed 0.
            bins: the bins of the features; None fits quantile bins to ``x``.
            validation_rows: the rows for early stopping, if they must respect persons or time; None draws single rows.

        Raises:
            DataError: the arrays are inconsistent with the settings or with each other.
        """
        if len(x) != len(y) or (weights is not None and len(weights) != len(x)):
            raise DataError(f"length mismatch: x has {len(x)} rows, but y or weights has a different number")
        if weights is not None and not (np.isfinite(weights).all() and (weights >= 0).all()):
            raise DataError("sample weights must be finite and non-negative")

        bins = bins or Bins.of(x, self.max_bins, self.categorical, weights=weights)
        kernels.expect_table(len(x), len(bins.edges))
        codes = bins.codes(x)

        training = Training(
            settings=self,
            y=y,
            weights=weights,
            categorical=bins.is_categorical,
            rng=rng or Key.root(0),
            validation_rows=validation_rows,
        )
        while growth := training.next_tree():
            grow_tree(growth, codes, bins.count)
            training.add(growth)

        return Trees(training.loss, bins, training.start, training.trees[: training.best_tree_count], training.history)


def _draw_validation_rows(n_rows: int, fraction: float, rng: Key) -> ValidationRows:
    """Return a random share of independent rows."""
    n_validation = round(fraction * n_rows)
    mask = np.zeros(n_rows, np.bool_)
    mask[rng.child("held out").permutation(n_rows)[:n_validation]] = True
    return ValidationRows(mask, n_validation)


@final
class Training:
    """The state of a boosting run at the party that holds the labels; it needs no features.

    The caller takes a tree from :meth:`next_tree`, grows it from histograms of the features, wherever those are held,
    and hands it back to :meth:`add`. It repeats this until :meth:`next_tree` returns None.

    Args:
        settings: the hyperparameters.
        y: the targets.
        weights: the sample weights; None for equal weights.
        categorical: whether each feature is categorical.
        rng: the key for the validation split and for row sampling.
        n_test: the number of rows after those of ``y`` that are scored but not trained on.
        validation_rows: as for :meth:`GradientBoosting.train`.

    Raises:
        DataError: the targets are invalid for the loss.
    """

    def __init__(
        self,
        settings: GradientBoosting,
        y: Array,
        weights: Array | None,
        categorical: Array,
        rng: Key,
        n_test: int = 0,
        *,
        validation_rows: ValidationRows | None = None,
    ) -> None:
        self.settings = settings
        self.categorical = categorical
        self.rng = rng
        self.loss, self.y = resolve_loss(settings.loss, y)
        self.weights = np.ones(len(y)) if weights is None else weights.astype(np.float64)

        is_validation, people = validation_rows or _draw_validation_rows(len(y), settings.validation_fraction, rng)
        self.validation_rows = np.flatnonzero(is_validation & (self.weights > 0))
        self.train_rows = np.flatnonzero(~is_validation & (self.weights > 0))
        self._stopping_rule = StoppingRule(people, is_log_likelihood=self.loss in LOG_LIKELIHOODS)
        if not len(self.train_rows):
            raise DataError("boosting needs a training row with a positive weight")

        if self.loss in ("logistic", "softmax"):
            self._keep_last_class_in_training()

        train_weights = self.weights[self.train_rows]
        self.start = LOSSES[self.loss].start(self.y[self.train_rows], train_weights / train_weights.mean())
        self.scores = np.tile(self.start, (len(y) + n_test, 1))
        self.trees: list[Tree] = []
        self.history: list[float] = []
        self._grad_hess: Array = np.zeros(0)  # of the current round, shape (rows, outputs, 2)

    def _keep_last_class_in_training(self) -> None:
        """Train on the validation rows whose class exceeds all trained ones, for which the model would have no output."""
        is_beyond = self.y[self.validation_rows] > self.y[self.train_rows].max()
        if is_beyond.any():
            self.train_rows = np.union1d(self.train_rows, self.validation_rows[is_beyond])
            self.validation_rows = self.validation_rows[~is_beyond]

    @property
    def best_tree_count(self) -> int:
        """The number of trees to keep: those up to the round that the validation losses select."""
        if not self.history:
            kept_round = self.settings.rounds
        elif np.isfinite(self.history).any():
            kept_round = self._stopping_rule.choose(self.history) + 1
        else:
            kept_round = int(np.argmin(self.history)) + 1
        return kept_round * len(self.start)

    def next_tree(self) -> Growth | None:
        """Start the next tree, or return None if training has ended."""
        round, output = divmod(len(self.trees), len(self.start))  # each round has one tree per output
        if output == 0:  # all trees of a round use the gradients at its start
            if self._should_stop(round):
                return None

            self._grad_hess = self._differentiate_loss()

        grad_hess, sampled_rows = self._sample_goss(self._grad_hess[:, output], self.rng.child("sample", round, output))
        n_scored = len(self.scores)
        is_sampled = None  # None stands for all rows
        if len(sampled_rows) != n_scored:
            is_sampled = np.isin(np.arange(n_scored), sampled_rows)

        # The test rows have no gradients; they are only routed to their leaves.
        padded = np.zeros((n_scored, 2))
        padded[: len(grad_hess)] = quantize(grad_hess)
        return Growth(padded, is_sampled, self.settings.limits, self.categorical)

    def _differentiate_loss(self) -> Array:
        """Return the gradients and Hessians at the current scores, shape (rows, outputs, 2); 0 for rows not trained on."""
        train = slice(None) if len(self.train_rows) == len(self.scores) else self.train_rows  # a slice copies nothing
        grad_hess = np.zeros((len(self.y), len(self.start), 2))
        grad_hess[train] = LOSSES[self.loss].differentiate(self.scores[train], self.y[train], self.weights[train])
        return grad_hess

    def _should_stop(self, round: int) -> bool:
        """Return whether all rounds are done, or the validation loss has not improved for ``patience`` rounds."""
        if round == self.settings.rounds:
            return True
        if not self.history:
            return False

        best_round = int(np.argmin(self.history)) + 1
        return len(self.history) - best_round >= self.settings.patience

    def add(self, growth: Growth) -> None:
        """Add a fully grown tree, and update the scores."""
        tree = growth.tree(self.settings.learning_rate)
        output = len(self.trees) % len(self.start)
        if self.loss == "absolute_error":
            tree = self._refit_medians(tree, growth)

        for leaf, rows in growth.rows.items():
            self.scores[:, output][rows] += tree.value[leaf]

        self.trees.append(tree)
        ends_round = output == len(self.start) - 1
        if ends_round and len(self.validation_rows):
            rows = self.validation_rows
            losses = LOSSES[self.loss].pointwise(self.scores[rows], self.y[rows], self.weights[rows])
            self.history.append(float(np.average(losses, weights=self.weights[rows])))

    def _refit_medians(self, tree: Tree, growth: Growth) -> Tree:
        """Set each leaf to the median residual of its training rows, which minimizes the absolute error."""
        row_leaves = np.zeros(len(self.scores), np.intp)
        for leaf, rows in growth.rows.items():
            row_leaves[rows] = leaf

        train = self.train_rows
        residuals = self.y[train] - self.scores[train, 0]
        return refit_medians(tree, row_leaves[train], residuals, self.weights[train], self.settings.learning_rate)

    def _sample_goss(self, grad_hess: Array, rng: Key) -> tuple[Array, Array]:
        """Apply GOSS: keep the rows with the largest gradients, and a random sample of the rest.

        Returns:
            The gradients and Hessians of all rows, shape (rows, 2), and the indices of the rows that are kept.
        """
        rows = self.train_rows
        settings = self.settings
        if settings.top_rate == 1:
            return grad_hess, rows

        by_gradient = rows[np.argsort(-np.abs(grad_hess[rows, 0]), kind="stable")]
        n_top = round(settings.top_rate * len(rows))
        n_sampled = round(settings.other_rate * len(rows))
        rest = by_gradient[n_top:]
        sampled = rest[rng.permutation(len(rest))[:n_sampled]]

        # The sample stands for all of the rest, so it is weighted up.
        grad_hess = grad_hess.copy()
        grad_hess[sampled] *= len(rest) / max(len(sampled), 1)
        return grad_hess, np.concatenate([by_gradient[:n_top], sampled])
