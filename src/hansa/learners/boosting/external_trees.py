"""The base of the learners that grow trees on one party's rows with an external library (XGBoost, LightGBM).

The library is trained on the bin indices that all parties share, instead of the raw values. Its trees therefore convert
exactly to :class:`~hansa.learners.boosting.Trees`, and no model file of the library is ever sent or loaded.

A subclass grows a round's trees in four steps: :func:`compute_gradients`, the library's training on :func:`to_matrix`,
:func:`convert_tree` for each of its trees, and :func:`finish_trees`. Everything else, such as encoding and evaluating a
model, is left to the learner's *form*: the :class:`~hansa.learners.BoostedTrees` with the same loss and bins.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, NamedTuple, Protocol, TypeAlias, runtime_checkable

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields, plain_value
from hansa.core.capabilities import Capabilities, LearnerFacts
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError, nearest
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree, refit_medians
from hansa.learners.boosting.losses import LOSSES
from hansa.learners.metrics import MetricSpec

MAX_BINS: Final = 255
"""The maximum number of bins for values; one more holds missing values."""
_MAX_COLUMNS: Final = 10_000
PER_MACHINE: Final = "it is set per machine"
"""The reason for rejecting a parameter that configures threads, devices or logging."""
_REFUSED: Final = {
    **dict.fromkeys(("seed", "random_state"), "the plan has the seed"),
    **dict.fromkeys(("n_jobs", "verbosity"), PER_MACHINE),
    **dict.fromkeys(("n_estimators", "num_boost_round"), "use the protocol's 'rounds'"),
    "early_stopping_rounds": "use the protocol's 'stop' for early stopping",
}
"""The reason for rejecting each of the parameters that both libraries have."""
_UNIT_POWERS: Final = {
    **dict.fromkeys(("alpha", "reg_alpha", "lambda_l1", "max_delta_step"), 1),
    **dict.fromkeys(("gamma", "min_split_loss", "min_split_gain", "min_gain_to_split"), 2),
}
"""The parameters that carry the target's unit, with its power."""


class ParsedSplit(NamedTuple):
    """A split in a library's tree.

    Args:
        column: the feature.
        goes_left: whether the rows of each bin go to the left child.
        gain: the gain as the library reports it.
        children: the left and the right child, as the library identifies nodes.
    """

    column: int
    goes_left: Array
    gain: float
    children: tuple[Any, Any]


ParsedNode: TypeAlias = float | ParsedSplit
"""A node of a library's tree: a leaf's value, or a split."""


@runtime_checkable
class GrowsTrees(Protocol):
    """A learner that grows one round's trees on one party's rows.

    *Law*: the trees are a deterministic function of the arguments.
    """

    @property
    def form(self) -> BoostedTrees:
        """The native learner that encodes, decodes and evaluates these models."""
        ...

    def grow(
        self, model: Trees, codes: Array, y: Array, scores: Array, rng: Key, *, weights: Array | None = None
    ) -> Sequence[Tree]:
        """Return the next trees, ``form.num_parallel_tree`` for each output.

        Args:
            model: supplies the bins and the loss.
            codes: the bin index of each value, shape (columns, rows).
            y: the targets, in the loss's dtype.
            scores: the raw scores under the trees so far, shape (rows, outputs).
            rng: the key for row and feature sampling.
            weights: the positive sample weights; passed only if the rows have weights.
        """
        ...


@dataclass(frozen=True)
class LibraryTrees(RecordsSettings, GrowsTrees):
    """A learner that grows trees with another library; its :attr:`form` does everything else."""

    reads_float64: ClassVar[bool] = True

    params: Mapping[str, Any]
    metrics: tuple[MetricSpec, ...] | None = None

    def _validate(self, supported: Collection[str], rejected: Mapping[str, str], error: type[Exception]) -> None:
        """Normalize the settings and try them on a few rows.

        Args:
            supported: the library's parameters that are allowed.
            rejected: the reason against each parameter that is specific to this library and not allowed.
            error: what the library raises for an invalid parameter.
        """
        coerce_fields(self, "metrics")
        params = check_params(type(self).__name__, self.params, supported, {**_REFUSED, **rejected})
        object.__setattr__(self, "params", params)
        dry_run(self, self.params, error)

    def _make_form(self, objectives: Mapping[str, str], **settings: Any) -> BoostedTrees:
        """Return the native learner with the loss and bins of ``params``; ``objectives`` is as for :func:`resolve_objective`."""
        name = type(self).__name__
        loss, classes = resolve_objective(name, self.params, objectives)
        value_bins = min(get_positive_int(name, self.params, "max_bin", MAX_BINS), MAX_BINS)
        bins = value_bins + 1  # one more holds the missing values
        return BoostedTrees(loss, classes, max_bins=bins, metrics=self.metrics, **settings)  # type: ignore[arg-type]

    @property
    def grown_by(self) -> str:
        """The protocol that trains it."""
        return "boosting"

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return self.form.capabilities()

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(reads_float64=self.reads_float64, metrics=self.metrics, tree_params=self.params)

    def init(self, rng: Key, example: Examples) -> Params:
        """Return a model without trees."""
        return self.form.init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Raise ``ConfigError``: trees of different parties cannot be averaged."""
        return self.form.fit(params, data, work, rng)

    def check_weights(self) -> None:
        """Check that the metrics support sample weights."""
        self.form.check_weights()

    def _get_number(self, default: float, *names: str) -> float:
        """Return a numeric parameter that may have several names."""
        name = next((name for name in names if name in self.params), names[0])
        value = self.params.get(name, default)
        try:
            return float(value)
        except TypeError, ValueError:
            raise ConfigError(f"{type(self).__name__}: {name!r} must be a number, not {value!r}") from None

    def _rescale_params(self, unit: float) -> dict[str, Any]:
        """Return the parameters for gradients that are divided by ``unit``."""
        scaled = {
            name: self._get_number(0.0, name) / unit**power
            for name, power in _UNIT_POWERS.items()
            if name in self.params
        }
        return {**self.params, **scaled}

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the mean ``loss``, and the metrics."""
        return self.form.evaluate(params, data)

    def predict(self, params: Params, x: Array) -> Array:
        """Return the probability of class 1, shape (n,), the probability of each class, or the regression values."""
        return self.form.predict(params, x)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale of the outputs."""
        return self.form.output_type(params, x)


def check_params(
    name: str, params: Mapping[str, Any], allowed: Collection[str], rejected: Mapping[str, str]
) -> dict[str, Any]:
    """Check a library's parameters against an allowlist, and return them as plain values for a plan.

    An allowlist is needed because some of the library's other parameters open local files and network connections.

    Args:
        name: the learner's name.
        params: the parameters.
        allowed: the allowed parameter names.
        rejected: the reason for rejecting each of some others.

    Raises:
        ConfigError: a parameter is not allowed.
    """
    for key in params:
        if key in rejected:
            raise ConfigError(f"{name}: remove the parameter {key!r}; {rejected[key]}")
        if key not in allowed:
            raise ConfigError(f"{name} does not support the parameter {key!r}; {nearest(key, allowed)}")
    return {key: plain_value(f"{name}({key}=...)", value) for key, value in params.items()}


def resolve_objective(name: str, params: Mapping[str, Any], tasks: Mapping[str, str]) -> tuple[str, int | None]:
    """Map a library's objective to a loss of :class:`~hansa.learners.BoostedTrees` and a number of classes.

    Args:
        name: the learner's name.
        params: its parameters.
        tasks: the task of each objective: ``"binary"``, ``"multiclass"`` or the name of a numeric loss.

    Raises:
        ConfigError: the objective is missing or unsupported, or ``num_class`` is inconsistent with it.
    """
    kind = tasks.get(params.get("objective", ""))
    if kind is None:
        raise ConfigError(f"{name}: set 'objective' to one of {', '.join(tasks)}")

    classes = params.get("num_class")
    if kind == "multiclass" and (not isinstance(classes, int) or classes < 3):
        raise ConfigError(f"{name}: {params['objective']!r} needs 'num_class' of at least 3")
    if kind != "multiclass" and classes not in (None, 0, 1):
        raise ConfigError(f"{name}: remove 'num_class'; it does not apply to {params['objective']!r}")

    if kind in LOSSES:
        return kind, None
    if kind == "multiclass":
        return "log_loss", classes
    return "log_loss", 2


def compute_gradients(
    loss: str, scores: Array, y: Array, weights: Array | None, positive_weight: float
) -> tuple[Array, Array, float]:
    """Return the gradients and Hessians for a library's custom objective, shape (rows, outputs), and the gradients' unit.

    The libraries' own objectives read float32 targets, which lose a small residual next to a large offset, and
    LightGBM's train nothing on rows of one class. Squared-error gradients are divided by a unit near their size, because
    the libraries have absolute tolerances.

    Args:
        loss: a name in :data:`~hansa.learners.boosting.losses.LOSSES`.
        scores, y, weights: as in :meth:`GrowsTrees.grow`.
        positive_weight: the factor on the weights of class 1 in binary classification.
    """
    weights = np.ones(len(y)) if weights is None else weights
    if loss == "logistic":
        weights = np.where(y == 1, positive_weight, 1.0) * weights

    gradient, hessian = np.moveaxis(LOSSES[loss].differentiate(scores, y, weights), 2, 0)

    # For the squared error, this ratio is the mean absolute residual.
    size = np.abs(gradient).sum() / hessian.sum() if loss == "squared_error" else 0.0
    _, exponent = np.frexp(size)
    unit = float(np.ldexp(1.0, exponent))  # a power of 2, so that dividing by it is exact; 1 for a size of 0
    return gradient / unit, hessian, unit


def finish_trees(
    trees: Sequence[Tree], unit: float, loss: str, codes: Array, residuals: Array, weights: Array | None, rate: float
) -> list[Tree]:
    """Return a library's trees in the target's unit, with median leaves for the absolute error.

    Args:
        trees: the converted trees, whose gains lack Hansa's factor 1/2.
        unit: from :func:`compute_gradients`.
        loss, codes, weights: as in :meth:`GrowsTrees.grow`.
        residuals: the targets minus the first output's scores.
        rate: the learning rate of each tree.
    """
    scaled = [replace(tree, value=tree.value * unit, gain=tree.gain * unit**2 / 2) for tree in trees]
    if loss != "absolute_error":
        return scaled
    weights = np.ones(len(residuals)) if weights is None else weights
    return [refit_medians(tree, tree.leaves(codes), residuals, weights, rate) for tree in scaled]


def get_positive_int(name: str, params: Mapping[str, Any], key: str, default: int) -> int:
    """Return a parameter that must be a positive integer.

    Raises:
        ConfigError: it is not.
    """
    value: int = params.get(key, default)
    validation.count(f"{name}: {key!r}", value)
    return value


def dry_run(learner: GrowsTrees, params: Mapping[str, Any], error: type[Exception]) -> None:
    """Grow trees on a few dummy rows, so that the library rejects invalid parameters before a run starts.

    Raises:
        ConfigError: with the first line of the library's ``error``, or if a constraint names features other than by index.
    """
    form = learner.form
    rows = 8
    columns = _count_constrained_columns(type(learner).__name__, params)
    x = np.repeat(np.arange(float(rows))[:, None], columns, axis=1)
    y = x[:, 0] if form.numbers else np.arange(rows) % (form.classes or 2)

    example = Examples(x, y)
    model = form.trees(form.init(Key.root(0), example))
    outputs = len(model.start)
    scores = np.zeros((rows, outputs))
    try:
        learner.grow(model, model.bins.codes(x), form.targets(outputs, example), scores, Key.root(0))
    except error as library_error:
        # The message may be prefixed with a timestamp and a source location.
        message = re.sub(r"^\[[\d:]+\] \S+ ", "", str(library_error).partition("\n")[0])
        raise ConfigError(f"{type(learner).__name__}: {message}") from library_error


def _count_constrained_columns(name: str, params: Mapping[str, Any]) -> int:
    """Return the number of features that the constraints refer to, or 1 if there are none."""
    signs = str(params.get("monotone_constraints", ""))
    groups = str(params.get("interaction_constraints", ""))
    num_signs = len(re.findall(r"\d+", signs))

    # A plan may come from another party: its numbers must not decide how much memory the trial takes.
    has_name_or_large_index = re.search(r"[A-Za-z]|\d{5}", signs + groups)
    if num_signs >= _MAX_COLUMNS or has_name_or_large_index:
        raise ConfigError(
            f"{name}: constraints must name columns by indices below {_MAX_COLUMNS}, as in monotone_constraints = [1, 0, -1] and"
            " interaction_constraints = [[0, 1], [2]]"
        )

    largest_index = max(map(int, re.findall(r"\d+", groups)), default=0)
    return max(num_signs, largest_index + 1)


def derive_seed(rng: Key) -> int:
    """Return a seed for a library, below 2**31."""
    return int.from_bytes(rng.digest[:4], "little") >> 1


def to_matrix(codes: Array, bins: int) -> Array:
    """Return bin indices as a library's input matrix, float32 of shape (rows, columns), with NaN for the last bin."""
    matrix: Array = codes.T.astype(np.float32)
    matrix[matrix == bins - 1] = np.nan
    return matrix


def convert_tree(root: Any, parse_node: Callable[[Any], ParsedNode], bins: int) -> Tree:
    """Convert a library's tree to a :class:`~hansa.learners.boosting.grower.Tree`.

    >>> split = ParsedSplit(column=0, goes_left=np.array([True, False, False]), gain=3.0, children=("a", "b"))
    >>> tree = convert_tree("root", {"root": split, "a": 1.0, "b": 2.0}.get, bins=3)
    >>> tree.value[tree.leaves(np.array([[0, 1, 2]]))].tolist()
    [1.0, 2.0, 2.0]

    Args:
        root: the root node.
        parse_node: returns the content of a node.
        bins: the number of bins per feature.
    """
    nodes = [root]
    columns = []
    goes_left = []
    children = []
    values = []
    gains = []
    for index, node in enumerate(nodes):  # the list grows with each split, so this is a breadth-first traversal
        content = parse_node(node)
        if isinstance(content, ParsedSplit):
            columns.append(content.column)
            goes_left.append(content.goes_left)
            children.append(len(nodes))
            values.append(0.0)
            gains.append(content.gain)
            nodes += content.children
        else:
            # In a Tree, a leaf has the column -1 and is its own child.
            columns.append(-1)
            goes_left.append(np.zeros(bins, np.bool_))
            children.append(index)
            values.append(content)
            gains.append(0.0)

    return Tree(
        column=np.array(columns, np.int32),
        left=np.stack(goes_left),
        child=np.array(children, np.int32),
        value=np.array(values),
        gain=np.array(gains),
    )


def make_leaf(bins: int, value: float = 0.0) -> Tree:
    """Return a tree that is a single leaf, such as that of a party without rows."""
    return convert_tree(None, lambda _: value, bins)
