"""The GBDT learner: it encodes an ensemble as parameters, which are saved, sent and evaluated like any other model's."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.params import Layout, Params
from hansa.core.renames.classes import keep_former_names
from hansa.core.renames.table import LEARNER
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners import metrics as measures
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Growth, Limits, Tree, grow_tree, quantize, refit_medians
from hansa.learners.boosting.losses import LOSS_NAMES, LOSSES, LossName, check_numeric_targets, get_max_step
from hansa.learners.boosting.packed_trees import PackedTrees, ScoreCache
from hansa.learners.boosting.weighted_metrics import measure_weighted, require_weighted
from hansa.learners.loss_checks import infer_class_count

_SCORES: Final = ScoreCache()
_INVALID_PARAMS: Final = "these parameters do not encode a model of boosted trees"
_TENSOR_NAMES: Final = ("edges", "start", "ends", "column", "child", "value", "gain", "left")
"""The tensors of every encoded ensemble, in order; see :func:`encode_trees`."""


@final
@accepts_former_spellings
@keep_former_names(LEARNER)
@dataclass(frozen=True)
class BoostedTrees:
    """Histogram-based gradient-boosted decision trees, for :class:`hansa.horizontal.FederatedGBDT`.

    It fills the role of XGBoost, LightGBM, CatBoost or scikit-learn's ``HistGradientBoostingClassifier``. Trees cannot be
    averaged, so protocols that average models reject it.

    With one round, ``num_parallel_tree`` trees, ``learning_rate=1`` and ``subsample`` and ``colsample_bynode`` below 1, it is a random forest.

    Sample weights multiply the gradients and Hessians. As in XGBoost they are not normalized, so their scale matters
    relative to ``l2`` and ``min_split_gain``.

    Args:
        loss: ``"log_loss"`` for classes numbered from 0, ``"squared_error"`` or ``"absolute_error"`` for regression,
            ``"poisson"`` for counts and rates, or ``"cox"`` for survival times, which are negative if censored.
        classes: the number of classes; None infers it as the largest label in the arrays that ``init`` reads, plus 1.
            With three or more classes, each round grows a tree per class.
        learning_rate: the shrinkage applied to each tree.
        max_depth: the maximum depth of a tree.
        max_leaves: the maximum number of leaves, for leaf-wise (best-first) growth; None grows level by level.
        max_bins: the number of bins per feature, up to 256; the last one holds missing values.
        min_samples_leaf: the minimum number of rows in a leaf, over all parties.
        min_split_gain: the gain that a split must exceed.
        l2: the L2 penalty on leaf values.
        num_parallel_tree: the number of parallel trees per round and output. The round adds their mean.
        subsample: the fraction of each party's rows that is sampled for a tree.
        colsample_bynode: the fraction of the features that is sampled for a split.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``, for ``mse`` and ``mae`` in regression, or for ``c_index`` with ``cox``.
    """

    reads_float64: ClassVar[bool] = True

    loss: LossName = "log_loss"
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

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("BoostedTrees.loss", self.loss, LOSS_NAMES)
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

        if not 3 <= self.max_bins <= 256:
            raise ConfigError(f"BoostedTrees.max_bins must be between 3 and 256, not {self.max_bins}")
        if self.numbers and self.classes is not None:
            raise ConfigError(f"BoostedTrees.classes has no meaning with loss = {self.loss!r}; remove it")
        if self.num_parallel_tree > 1 and self.subsample == self.colsample_bynode == 1:
            raise ConfigError(
                "BoostedTrees: the trees of a forest would be equal; set subsample or colsample_bynode below 1"
            )

        self._resolve_metrics()

    @property
    def grown_by(self) -> str:
        """The protocol that trains it."""
        return "boosting"

    @property
    def numbers(self) -> bool:
        """Whether the task is regression rather than classification."""
        return self.loss != "log_loss"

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
        data_options = ("weight", "missing", "event") if self.loss == "cox" else ("weight", "missing")
        return Capabilities(data_options=data_options)

    def init(self, rng: Key, example: Examples) -> Params:
        """Return a model without trees, whose scores are 0."""
        if len(example.shape) != 1:
            raise DataError(f"boosting needs a table of numbers, rows by columns, not rows of shape {example.shape}")

        classes = self.classes or 0
        if not self.numbers and not classes:
            classes = infer_class_count("BoostedTrees", example.base[1], "set loss = 'squared_error'")

        # The edges are placeholders, which the protocol replaces once it has computed the bins.
        bins = Bins(self.max_bins, (np.zeros(self.max_bins - 2),) * example.shape[0])
        outputs = 1 if classes <= 2 else classes
        start = np.zeros(outputs)
        return encode_trees(Trees(self.loss_name(len(start)), bins, start, ()))

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Raise ``ConfigError``: trees of different parties cannot be averaged."""
        raise ConfigError("BoostedTrees: trees cannot be averaged; write protocol = 'boosting'")

    def check_weights(self) -> None:
        """Check that the metrics support sample weights."""
        require_weighted(self._resolve_metrics())

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the mean ``loss``, and the metrics: by default ``accuracy``, ``mse`` and ``mae``, or ``c_index``."""
        trees = self.trees(params)
        weights = get_weights(data)
        y = self.targets(len(trees.start), data)
        packed = PackedTrees(params, trees.bins.count)

        loss = LOSSES[trees.loss]
        scores = _SCORES.score(packed, trees.start, trees.bins.codes(data.x))
        if data.weights is None:
            metrics = measures.measure(self._resolve_metrics(), y, loss.inverse_link(scores), numbers=self.numbers)
        elif weights.any():
            metrics = measure_weighted(self._resolve_metrics(), y, loss.inverse_link(scores), weights)
        else:
            return dict.fromkeys(("loss", *self._resolve_metrics()), float("nan"))

        mean_loss = np.average(loss.pointwise(scores, y, weights), weights=data.normalized_weights())
        return {"loss": float(mean_loss), **metrics}

    def predict(self, params: Params, x: Array) -> Array:
        """Return the probability of class 1, shape (n,), the probability of each class, or the regression values."""
        return self.trees(params).predict(x)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale of the outputs, which follows from the loss."""
        return "numbers" if self.numbers else "probabilities"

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
        return decode_trees(params, self.loss)

    def targets(self, outputs: int, data: Examples) -> Array:
        """Validate the targets for a model with this number of outputs, and return them in the loss's dtype.

        Raises:
            DataError: they are invalid for the model.
        """
        y = data.y
        if y.ndim != 1 or not np.isfinite(y).all():
            raise DataError(f"boosting needs one finite target for each row, not an array of shape {y.shape}")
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
        defaults = {"log_loss": ("accuracy",), "cox": ("c_index",)}.get(self.loss, ("mse", "mae"))
        specs = defaults if self.metrics is None else self.metrics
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

    def sample_columns(node: int) -> Array:
        order = rng.child("node", node).permutation(columns)
        return order < max(1, round(fraction * columns))

    return sample_columns if fraction < 1 else None


def encode_trees(trees: Trees) -> Params:
    """Encode an ensemble as parameters, with one row per node and all trees concatenated.

    The tensors are:

    - ``edges``, shape (columns, bins - 2): each feature's bin edges. One bin lies above the last edge, and one more holds
      the missing values.
    - ``start``, shape (outputs,): the base score.
    - ``ends``, shape (trees,): the index after each tree's last node.
    - ``column``, ``child``, ``value`` and ``gain``, shape (nodes,), and ``cover``, shape (nodes, 2): as in :class:`Tree`.
    - ``left``, shape (nodes, ceil(bins / 8)): a bit per bin that says whether its rows go to the left child.

    Args:
        trees: the ensemble; every feature is numeric. One with fewer than ``bins.count - 2`` edges repeats its last.
    """
    count = trees.bins.count
    ensemble = trees.trees
    last_bins = np.array([len(edges) for edges in trees.bins.edges])
    left = [_pad_directions(tree, last_bins, count) for tree in ensemble]

    tensors = {
        "edges": np.stack([_pad_edges(edges, count - 2) for edges in trees.bins.edges]),
        "start": trees.start,
        "ends": np.cumsum([len(tree.column) for tree in ensemble]),
        "column": _concatenate([tree.column for tree in ensemble]),
        "child": _concatenate([tree.child for tree in ensemble]),
        "value": _concatenate([tree.value for tree in ensemble]),
        "gain": _concatenate([tree.gain for tree in ensemble]),
        "left": np.packbits(np.concatenate([np.zeros((0, count), np.bool_), *left]), axis=1),
    }
    if not trees.bins.float32:  # a model of 0.2.0 keeps its layout, which marks its inputs as float32
        covers = [np.zeros((len(tree.column), 2)) if tree.cover is None else tree.cover for tree in ensemble]
        tensors["cover"] = np.concatenate([np.zeros((0, 2)), *covers])

    return Params.of(tensors, dtype="float64")


def append_trees(params: Params, model: Trees, trees: Sequence[Tree]) -> Params:
    """Return the encoded ensemble ``params``, which decodes to ``model``, with more trees."""
    added = encode_trees(replace(model, trees=trees))
    per_tree_names = [name for name in params.layout.names if name not in ("edges", "start")]
    tensors = {name: np.concatenate([params[name], added[name]]) for name in per_tree_names}
    tensors["ends"][len(model.trees) :] += len(params["column"])  # the new nodes follow the existing ones
    return Params.of({"edges": params["edges"], "start": params["start"], **tensors}, dtype="float64")


def encode_without_covers(model: Trees, trees: Sequence[Tree]) -> Params:
    """Encode some of a model's trees for another party, without the row counts and Hessian sums of their nodes."""
    return encode_trees(replace(model, trees=[replace(tree, cover=None) for tree in trees]))


def _pad_directions(tree: Tree, last_bins: Array, count: int) -> Array:
    """Return ``tree.left`` for ``count`` bins per feature; ``last_bins`` holds each feature's last bin before padding."""
    padded = np.zeros((len(tree.column), count), np.bool_)
    padded[:, : tree.left.shape[1]] = tree.left  # a tree without a split has no bins

    # Padding moves a feature's largest values to the last bin before that of missing values, so every added bin goes
    # the same way as the feature's last.
    source_bins = np.minimum(np.arange(count - 1), last_bins[tree.column][:, None])
    padded[:, :-1] = np.take_along_axis(padded, source_bins, axis=1)
    return padded


def _pad_edges(edges: Array, count: int) -> Array:
    """Repeat a feature's last edge until it has ``count`` of them."""
    last_edge = edges[-1] if len(edges) else 0.0
    return np.append(edges, np.full(count - len(edges), last_edge))


def _concatenate(parts: Sequence[Array]) -> Array:
    """Concatenate vectors as float64, even if there are none."""
    return np.concatenate([np.zeros(0), *parts])


def decode_trees(params: Params, loss: LossName) -> Trees:
    """Decode the result of :func:`encode_trees`.

    Raises:
        ConfigError: the parameters do not encode an ensemble, or a path in one of its trees reaches no leaf.
    """
    if not _has_valid_layout(params.layout) or not np.isfinite(params.flat).all():
        raise ConfigError(_INVALID_PARAMS)

    edges = params["edges"]
    start = params["start"]
    has_covers = "cover" in params.layout.names
    bins = Bins(edges.shape[1] + 2, tuple(edges), float32=not has_covers)
    trees = PackedTrees(params, bins.count)
    if not trees.is_well_formed(len(edges)):
        raise ConfigError(_INVALID_PARAMS)

    name: str
    if loss != "log_loss":
        name = loss
    elif len(start) == 1:
        name = "logistic"
    else:
        name = "softmax"

    return Trees(name, bins, start, trees)


def _has_valid_layout(layout: Layout) -> bool:
    """Return whether a layout has the names and shapes that :func:`encode_trees` writes."""
    if layout.names not in (_TENSOR_NAMES, (*_TENSOR_NAMES, "cover")):
        return False

    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    for name, shape in shapes.items():
        expected_ndim = 2 if name in ("edges", "left", "cover") else 1
        if len(shape) != expected_ndim:
            return False

    columns, edges = shapes["edges"]
    (outputs,) = shapes["start"]
    (nodes,) = shapes["column"]
    _, bytes_per_node = shapes["left"]
    bins = edges + 2
    return (
        bool(columns and outputs)
        and shapes["child"] == shapes["value"] == shapes["gain"] == (nodes,)
        and shapes.get("cover", (nodes, 2)) == (nodes, 2)
        and bytes_per_node == math.ceil(bins / 8)
    )
