"""The GBDT learner. Its parameters are an ensemble in the format of :mod:`hansa.learners.boosting.encoding`."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import ClassVar, Final, final, get_args

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, LearnerFacts
from hansa.core.examples import Examples
from hansa.core.horizon import Horizon
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.params import Params
from hansa.core.rng import Key, permutations
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners import metrics as measures
from hansa.learners import survival
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.concordance import c_index
from hansa.learners.boosting.encoding import HORIZON, INFERRED_LOSS, decode_trees, encode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Growth, Limits, Tree, grow_tree, quantize, refit_medians
from hansa.learners.boosting.losses import LOSSES, HorizontalLossName, check_numeric_targets, get_max_step
from hansa.learners.boosting.packed_trees import PackedTrees, ScoreCache
from hansa.learners.training.loss_checks import are_regression_targets, infer_class_count, warn_of_negative_targets

_SCORES: Final = ScoreCache()
_NODES_PER_DRAW: Final = 32
"""The number of nodes whose features are sampled together, which costs little more than for one."""

_MIN_ADAPTIVE_BINS: Final = 16
"""Fewer bins cost accuracy even on a table of 200 rows."""


@final
@dataclass(frozen=True)
class BoostedTrees(RecordsSettings):
    """Histogram-based gradient-boosted decision trees, for :class:`hansa.horizontal.FederatedGBDT`.

    It fills the role of XGBoost, LightGBM, CatBoost or scikit-learn's ``HistGradientBoostingClassifier``. Trees cannot be
    averaged, so protocols that average models reject it.

    With one round, ``num_parallel_tree`` trees, ``learning_rate=1`` and ``subsample`` and ``colsample_bynode`` below 1, it is a random forest.

    Sample weights multiply the gradients and Hessians. As in XGBoost they are not normalized, so their scale matters
    relative to ``l2`` and ``min_split_gain``.

    Small tables and predictions need only NumPy. The first long training on a machine takes a few seconds more, because Numba
    compiles its inner loops, which give the same trees. Later processes load them from the installation or, if that is
    read-only, from ``numba`` in the user's cache folder.

    Args:
        loss: ``"log_loss"`` for classes numbered from 0, ``"squared_error"`` or ``"absolute_error"`` for regression,
            ``"poisson"`` for counts and rates, or ``"survival"`` for the risk by a horizon, from times that are negative if
            censored. With bagging or cyclic training, ``"cox"`` gives relative hazards instead. Without ``classes``, the
            default follows the task: it becomes ``"squared_error"`` for numeric targets, ``"poisson"`` if the plan has an
            ``exposure``, and ``"survival"`` if it has an ``event``.
        classes: the number of classes; None infers it as the largest label in the arrays that ``init`` reads, plus 1.
            With three or more classes, each round grows a tree per class.
        learning_rate: the shrinkage applied to each tree.
        max_depth: the maximum depth of a tree.
        max_leaves: the maximum number of leaves, for leaf-wise (best-first) growth; None grows level by level.
        max_bins: the number of bins per feature, up to 256; the last one holds missing values.
        min_samples_leaf: the minimum number of rows in a leaf, over all parties; LightGBM's ``min_child_samples``.
        min_split_gain: the gain that a split must exceed.
        l2: the L2 penalty on leaf values; ``reg_lambda`` in XGBoost and LightGBM.
        num_parallel_tree: the number of parallel trees per round and output. The round adds their mean.
        subsample: the fraction of each party's rows that is sampled for a tree.
        colsample_bynode: the fraction of the features that is sampled for a split.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``, for ``mse`` and ``mae`` in regression, or for ``c_index`` with survival times.
        adaptive_bins: whether a feature's values get only as many bins as the square root of the number of rows, but at
            least 16, within ``max_bins``. It has no effect under differential privacy, where that number is unknown.
        non_negative: whether a regression predicts 0 in place of a negative value. A plan's ``[preparation]`` can set it.
        horizon: with the survival loss, the time by which the model predicts the risk; None for a round time up to which
            15% of the people are followed. A plan takes it from ``[preparation]``.
        competing_event: whether the targets also have a competing event. A plan with ``competing_value`` sets it.
    """

    reads_float64: ClassVar[bool] = True

    loss: HorizontalLossName = "log_loss"
    classes: int | None = None
    learning_rate: float = 0.1
    max_depth: int = 6
    max_leaves: int | None = None
    max_bins: int = 64
    min_samples_leaf: int = 20
    min_split_gain: float = 0.0
    l2: float = 1.0
    num_parallel_tree: int = 1
    subsample: float = 1.0
    colsample_bynode: float = 1.0
    metrics: tuple[measures.MetricSpec, ...] | None = None
    adaptive_bins: bool = field(default=False, kw_only=True)
    non_negative: bool = field(default=False, kw_only=True, repr=False)
    horizon: float | None = field(default=None, kw_only=True, repr=False)
    competing_event: bool = field(default=False, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("BoostedTrees.loss", self.loss, get_args(HorizontalLossName))
        validation.positive("BoostedTrees.learning_rate", self.learning_rate)
        for name in ("max_depth", "min_samples_leaf", "num_parallel_tree"):
            validation.count(f"BoostedTrees.{name}", getattr(self, name))

        for name in ("min_split_gain", "l2"):
            validation.not_negative(f"BoostedTrees.{name}", getattr(self, name))

        for name in ("subsample", "colsample_bynode"):
            validation.in_unit(f"BoostedTrees.{name}", getattr(self, name), zero=False)

        for name in ("max_leaves", "classes"):
            if getattr(self, name) is not None:
                validation.count(f"BoostedTrees.{name}", getattr(self, name), least=2)

        survival.check_settings("BoostedTrees", self.loss, self.horizon, self.competing_event)

        if not 3 <= self.max_bins <= 256:
            raise ConfigError(f"BoostedTrees.max_bins must be between 3 and 256, not {self.max_bins}")
        if self.numbers and self.classes is not None:
            raise ConfigError(f"BoostedTrees.classes has no meaning with loss = {self.loss!r}; remove it")
        if self.num_parallel_tree > 1 and self.subsample == self.colsample_bynode == 1:
            raise ConfigError(
                "BoostedTrees: the trees of a forest would be equal; set subsample or colsample_bynode below 1"
            )

        measures.resolved(
            "BoostedTrees.metrics", self.metrics or (), numbers=None if self.infers_loss else self.numbers
        )

    def count_value_bins(self, rows: int) -> int:
        """Return the largest number of bins for a feature's values, without the bin for missing ones."""
        if not self.adaptive_bins:
            return self.max_bins - 1
        return min(self.max_bins - 1, max(_MIN_ADAPTIVE_BINS, math.isqrt(rows)))

    @property
    def grown_by(self) -> str:
        """The protocol that trains it."""
        return "boosting"

    @property
    def numbers(self) -> bool:
        """Whether the task is regression rather than classification."""
        return self.loss != "log_loss"

    @property
    def infers_loss(self) -> bool:
        """Whether the settings leave the task open, so that the loss follows from the targets."""
        return not self.numbers and self.classes is None

    def for_model(self, params: Params) -> BoostedTrees:
        """Return the learner with the loss or the horizon that a model's targets chose."""
        if self.infers_loss and INFERRED_LOSS in params.layout.names:
            return replace(self, loss=INFERRED_LOSS)
        if self.loss == "survival" and HORIZON not in params.layout.names:
            return replace(self, loss="cox", horizon=None, competing_event=False)
        if self.horizon is None and HORIZON in params.layout.names and params[HORIZON].item():
            return replace(self, loss="survival", horizon=params[HORIZON].item())
        return self

    @property
    def has_survival_times(self) -> bool:
        """Whether the targets are times, which are negative if censored."""
        return self.loss in ("survival", "cox")

    @property
    def guesses_horizon(self) -> bool:
        """Whether the training must choose the horizon."""
        return self.loss == "survival" and self.horizon is None

    def get_horizon(self, params: Params) -> Horizon | None:
        """Return the horizon by which a model predicts a risk; None if it predicts something else."""
        horizon = self.for_model(params).horizon
        return None if horizon is None else Horizon(horizon, self.competing_event)

    def predict_reference(self, params: Params) -> float:
        """Return the risk of the person whose relative hazard is 1, which is that of the base score."""
        return survival.compute_risks(params["start"][None]).item()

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

    @property
    def form(self) -> BoostedTrees:
        """The native learner for this model format: itself."""
        return self

    def loss_name(self, outputs: int) -> str:
        """Return the key of :data:`hansa.learners.boosting.losses.LOSSES` for a model with this number of outputs."""
        if self.numbers:
            return self.loss
        return "logistic" if outputs == 1 else "softmax"

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return Capabilities(data_options=("weight", "missing", *survival.list_options(self.loss, self.competing_event)))

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            reads_float64=self.reads_float64,
            loss=self.loss,
            metrics=self.metrics,
            infers_classes=not self.classes,
            infers_loss=self.infers_loss,
            predicts_rows_apart=True,
            non_negative=self.non_negative,
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return a model without trees, whose scores are 0."""
        if len(example.shape) != 1:
            raise DataError(f"boosting needs a table of numbers, rows by columns, not rows of shape {example.shape}")

        # The edges are placeholders, which the protocol replaces once it has computed the bins.
        bins = Bins(self.max_bins, (np.zeros(self.max_bins - 2),) * example.shape[0])

        if self.loss == "survival":
            start = survival.make_first_outputs(self.competing_event)
            return encode_trees(Trees(self.loss, bins, start, (), horizon=self.horizon or 0.0))

        classes = self.classes or 0
        if self.infers_loss:
            if are_regression_targets(example.base[1]):
                return encode_trees(Trees(INFERRED_LOSS, bins, np.zeros(1), (), is_loss_inferred=True))
            classes = infer_class_count("BoostedTrees", example.base[1], "set loss = 'squared_error'")

        outputs = 1 if classes <= 2 else classes
        return encode_trees(Trees(self.loss_name(outputs), bins, np.zeros(outputs), ()))

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Raise ``ConfigError``: trees of different parties cannot be averaged."""
        raise ConfigError("BoostedTrees: trees cannot be averaged; write protocol = 'boosting'")

    def check_weights(self) -> None:
        """Check that the metrics support sample weights."""
        of_classes = (measures.accuracy, measures.roc_auc, measures.log_loss)
        of_numbers = (measures.mse, measures.rmse, measures.mae, measures.r2, c_index)
        for name, metric in measures.resolved("BoostedTrees.metrics", self.metrics or (), numbers=None).items():
            if metric not in of_classes + of_numbers:
                raise ConfigError(
                    f"the metric {name!r} does not support sample weights; use accuracy, roc_auc, log_loss, mse, rmse,"
                    " mae, r2 or c_index"
                )

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the mean ``loss``, and the metrics: by default ``accuracy``, ``mse`` and ``mae``, or ``c_index``."""
        learner = self.for_model(params)
        if learner is not self:
            return learner.evaluate(params, data)

        trees = self.trees(params)
        weights = get_weights(data)
        y = self.targets(len(trees.start), data)
        packed = PackedTrees(params, trees.bins.count)

        loss = LOSSES[trees.loss]
        scores = trees.bound(_SCORES.score(packed, trees.start, trees.bins, data))
        measured_y = survival.censor_at_horizon(y, len(trees.start)) if trees.loss == "survival" else y
        if data.weights is None:
            metrics = measures.measure(
                self._resolve_metrics(), measured_y, loss.inverse_link(scores), numbers=self.numbers
            )
        elif weights.any():
            self.check_weights()
            weighted = measures.bind_weights(self._resolve_metrics(), weights)
            metrics = measures.measure(weighted, measured_y, loss.inverse_link(scores))
        else:
            return dict.fromkeys(("loss", *self._resolve_metrics()), float("nan"))

        mean_loss = np.average(loss.pointwise(scores, y, weights), weights=data.normalized_weights())
        return {"loss": float(mean_loss), **metrics}

    def predict(self, params: Params, x: Array) -> Array:
        """Return the probability of class 1 or of the event, shape (n,), that of each class, or the regression values."""
        return self.trees(params).predict(x)

    def predict_evaluated(self, params: Params, data: Examples) -> Array:
        """Return what :meth:`predict` does, from the scores that :meth:`evaluate` has cached for these examples."""
        trees = self.trees(params)
        scores = _SCORES.score(PackedTrees(params, trees.bins.count), trees.start, trees.bins, data)
        return LOSSES[trees.loss].inverse_link(trees.bound(scores))

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale of the outputs, which follows from the loss."""
        return "numbers" if self.for_model(params).numbers else "probabilities"

    def grow(
        self, model: Trees, codes: Array, y: Array, scores: Array, rng: Key, *, weights: Array | None = None
    ) -> Sequence[Tree]:
        """Grow one round's trees on one party's rows; see :class:`~hansa.learners.boosting.external_trees.GrowsTrees`.

        Args:
            model: the ensemble so far.
            codes: the bin of each value, shape (columns, rows).
            y: the targets, shape (rows,).
            scores: the ensemble's raw scores, shape (rows, outputs).
            rng: samples the rows of each tree and the features of each split.
            weights: the sample weights, shape (rows,); None weights the rows equally.
        """
        outputs = len(model.start)
        columns = len(codes)

        weights = np.ones(len(y)) if weights is None else weights
        grad_hess = LOSSES[model.loss].differentiate(scores, y, weights)
        rate = self.learning_rate / self.num_parallel_tree

        trees: list[Tree] = []
        for index in range(outputs * self.num_parallel_tree):
            key = rng.child("tree", index)
            output = index % outputs
            sampled = _sample_rows(key, len(y), self.subsample)

            growth = Growth(
                grad_hess=quantize(grad_hess[:, output]),
                sampled=sampled,
                limits=self.limits,
                categorical=np.zeros(columns, np.bool_),
                sample_columns=make_column_sampler(key, columns, self.colsample_bynode),
            )
            grow_tree(growth, codes, model.bins.count)
            tree = growth.tree(rate)

            if self.loss == "absolute_error":
                sampled_leaves = np.where(sampled, tree.leaves(codes), -1)
                tree = refit_medians(tree, sampled_leaves, y - scores[:, 0], weights, rate)

            # A root with too few rows is no valid leaf: its value would disclose them.
            if sampled.sum() < self.min_samples_leaf:
                tree = replace(tree, value=0 * tree.value)
            trees.append(tree)

        return trees

    def trees(self, params: Params) -> Trees:
        """Decode the ensemble from its parameters.

        Raises:
            ConfigError: they do not encode a tree ensemble.
        """
        trees = decode_trees(params, self.loss)
        return replace(trees, non_negative=True) if self.non_negative else trees

    def targets(self, outputs: int, data: Examples) -> Array:
        """Validate the targets for a model with this number of outputs, and return them in the loss's dtype.

        Raises:
            DataError: they are invalid for the model.
        """
        y = data.y
        if y.ndim != 1 or not np.isfinite(y).all():
            raise DataError(f"boosting needs one finite target for each row, not an array of shape {y.shape}")

        if self.loss == "survival":
            return y.astype(np.float64) / (self.horizon or 1.0)
        if self.non_negative and self.loss != "cox":
            warn_of_negative_targets(y)
        if self.numbers:
            return check_numeric_targets(self.loss, y)

        labels = y.astype(np.int64)
        classes = max(outputs, 2)
        if (labels != y).any() or ((labels < 0) | (labels >= classes)).any():
            raise DataError(
                f"the learner expects classes numbered from 0 to {classes - 1}, but the targets have others; "
                "set its number of classes, or use a regression loss"
            )

        return labels

    def _resolve_metrics(self) -> dict[str, measures.Metric]:
        """Return the configured metrics, or the default ones."""
        specs = self.metrics
        if self.has_survival_times and specs in (None, measures.AUTO_METRICS):
            specs = ("c_index",)
        elif specs is None:
            specs = ("mse", "mae") if self.numbers else ("accuracy",)
        return measures.resolved("BoostedTrees.metrics", specs, numbers=self.numbers)


def get_weights(data: Examples) -> Array:
    """Return the sample weights as float64, or ones."""
    weights = data.weights
    return np.ones(len(data)) if weights is None else weights.astype(np.float64)


def _sample_rows(rng: Key, rows: int, fraction: float) -> Array:
    """Sample a fraction of the rows without replacement, and return them as a mask of shape (rows,)."""
    sampled = np.zeros(rows, np.bool_)
    sampled[rng.permutation(rows)[: round(fraction * rows)]] = True
    return sampled


def make_column_sampler(rng: Key, columns: int, fraction: float) -> Callable[[int], Array] | None:
    """Return a function that samples the candidate features of a node, or None if all features are candidates."""

    @cache
    def draw(batch: int) -> Array:
        nodes = range(batch * _NODES_PER_DRAW, (batch + 1) * _NODES_PER_DRAW)
        orders = permutations([rng.child("node", node) for node in nodes], columns)
        return orders < max(1, round(fraction * columns))

    def sample_columns(node: int) -> Array:
        batch, index = divmod(node, _NODES_PER_DRAW)
        return draw(batch)[index]

    return sample_columns if fraction < 1 else None
