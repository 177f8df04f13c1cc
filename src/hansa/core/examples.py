"""Examples: the data that a party owns and a learner reads.

An :class:`Examples` is a view of arrays that many simulated parties may share. Rows are gathered on access, so a
million parties over one dataset cost only their row indices. :class:`LocalData` is a handle that only a learner opens.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, NoReturn, Self, final

import msgspec
import numpy as np
import numpy.typing as npt

from hansa.core import fitted_steps
from hansa.core.disclosure import OutputChecker
from hansa.core.site import Site
from hansa.core.table import Table
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError

UNKNOWN_LABEL: Final = -100
"""Stands for a label that is not known, among the 0 and 1 of multi-label targets. It is PyTorch's ``ignore_index``."""


class Examples:
    """A dataset of features ``x`` (n, ...), with optional targets ``y`` (n, ...) and ``ids`` (n,).

    >>> hospital = Examples(np.eye(3), ids=np.array(["p7", "p3", "p9"]), rows=np.array([2, 0]))
    >>> len(hospital), hospital.ids.tolist(), hospital.labelled
    (2, ['p9', 'p7'], False)

    Args:
        x: the features, one example per entry of the first axis.
        y: the targets; None if another party holds them.
        rows: the indices of these examples in the arrays, in order; None for all.
        ref: (party, split), which the simulator's process pool sends in place of the data.
        ids: each example's identifier, the same at every party that holds it; None if parties hold different examples.
        weights: non-negative sample weights; None for uniform weights.
        persons: a non-negative integer that identifies each example's person; None if each example is one person.

    Attributes:
        site: the party that holds the examples, for a :class:`~hansa.core.site.SupportsSite` learner; otherwise None.
    """

    __slots__ = ("_ids", "_persons", "_public_size", "_weights", "_x", "_y", "ref", "rows", "site")

    def __init__(
        self,
        x: Array,
        y: Array | None = None,
        rows: npt.NDArray[np.integer] | None = None,
        ref: tuple[int, int] | None = None,
        ids: Array | None = None,
        weights: Array | None = None,
        *,
        persons: Array | None = None,
    ) -> None:
        self._x = x
        self._y = y
        self._ids = ids
        self._weights = weights
        self._persons = persons
        self._public_size: int | None = None
        self.rows = rows
        self.ref = ref
        self.site: Site | None = None

    def __len__(self) -> int:
        return len(self._x) if self.rows is None else len(self.rows)

    def __repr__(self) -> str:
        return f"<Examples: {len(self):,} of shape {self._x.shape[1:]}>"

    @property
    def x(self) -> Array:
        """Features, gathered: shape (n, ...)."""
        return self._x if self.rows is None else self._x[self.rows]

    @property
    def y(self) -> Array:
        """Targets, gathered: shape (n, ...).

        Raises:
            DataError: the examples have no targets.
        """
        _, targets = self.base
        return targets if self.rows is None else targets[self.rows]

    @property
    def ids(self) -> Array:
        """Example identifiers, gathered: shape (n,).

        Raises:
            DataError: the examples have no ids.
        """
        if self._ids is None:
            raise DataError(
                "these examples have no ids, so no party can find its own among them; give each example one"
            )
        return self._ids if self.rows is None else self._ids[self.rows]

    @property
    def weights(self) -> Array | None:
        """Sample weights, gathered: shape (n,); None if uniform."""
        if self._weights is None or self.rows is None:
            return self._weights
        return self._weights[self.rows]

    @property
    def persons(self) -> Array | None:
        """The examples' persons, gathered: shape (n,); None if each example is one person."""
        if self._persons is None or self.rows is None:
            return self._persons
        return self._persons[self.rows]

    @property
    def total(self) -> float:
        """The sum of the weights; without them, the number of examples."""
        weights = self.weights
        return float(len(self)) if weights is None else float(weights.sum(dtype=np.float64))

    def normalized_weights(self) -> Array | None:
        """Return the weights normalized to mean 1, as float64; None if uniform.

        >>> Examples(np.eye(2), weights=np.array([300.0, 100.0])).normalized_weights().tolist()
        [1.5, 0.5]

        Raises:
            DataError: all weights are 0.
        """
        weights = self.weights
        if weights is None or not len(weights):
            return None
        if not weights.any():
            raise DataError(f"all {len(weights)} examples have the weight 0, so none counts; remove them")
        return weights.astype(np.float64) * (len(weights) / self.total)

    @property
    def labelled(self) -> bool:
        """Whether the examples have targets."""
        return self._y is not None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one example's features."""
        return tuple(self._x.shape[1:])

    @property
    def base(self) -> tuple[Array, Array]:
        """The arrays that ``rows`` indexes; batched learners gather from them for many parties at once.

        Raises:
            DataError: the examples have no targets.
        """
        if self._y is None:
            raise DataError(
                "these examples have no labels, so nothing can be trained or evaluated on them alone; add labels"
            )
        return self._x, self._y

    def subset(self, places: npt.NDArray[Any]) -> Examples:
        """Select examples by indices or a boolean mask, without copying the arrays.

        >>> Examples(np.eye(3), np.array([4, 5, 6])).subset(np.array([2, 0])).y.tolist()
        [6, 4]
        """
        rows = np.arange(len(self)) if self.rows is None else self.rows
        return Examples(
            x=self._x, y=self._y, rows=rows[places], ids=self._ids, weights=self._weights, persons=self._persons
        )

    def drop_zero_weights(self) -> Examples:
        """Return the examples without those of weight 0, unless that is all of them.

        >>> len(Examples(np.eye(3), weights=np.array([2.0, 0.0, 1.0])).drop_zero_weights())
        2
        """
        weights = self.weights
        if weights is None or weights.all() or not weights.any():
            return self
        return self.subset(weights > 0)

    def make_placeholder(self) -> Examples:
        """Return up to two all-zero examples of the same shapes and dtypes, for checks that must not depend on a row."""
        x, y = self.base
        return Examples(np.zeros_like(x[:2]), np.zeros_like(y[:2]))

    def read_by(self, features: Callable[[Array, npt.NDArray[np.integer] | None], Array]) -> Examples:
        """Return the same examples with transformed features.

        >>> Examples(np.eye(3), rows=np.array([2])).read_by(lambda x, rows: x.sum(1, keepdims=True)).x.tolist()
        [[1.0]]

        Args:
            features: maps the base feature array and ``rows`` to a new array of the same length. Only the entries at
                ``rows`` are read.
        """
        x = features(self._x, self.rows)
        examples = Examples(x=x, y=self._y, rows=self.rows, ids=self._ids, weights=self._weights, persons=self._persons)
        examples._public_size = self._public_size
        return examples

    def named(self, ref: tuple[int, int] | None) -> Examples:
        """Return the same examples with this ``ref``."""
        return Examples(self._x, self._y, self.rows, ref, self._ids, self._weights, persons=self._persons)

    def with_persons(self, persons: Array) -> Self:
        """Return the same examples with :attr:`persons`, which is given for all entries of the underlying arrays."""
        identified = copy.copy(self)
        identified._persons = persons
        return identified

    @property
    def public_size(self) -> int:
        """The number of examples, or of their persons, from which DP-SGD derives its sampling rate, its steps and its divisor.

        The model reveals it. At a node, the true number depends on the values of the rows and on the plan, which decide
        what is skipped and what is held out. A node therefore sets one that follows from the size of its source alone.
        """
        if self._public_size is not None:
            return self._public_size

        persons = self.persons
        return len(self) if persons is None else len(np.unique(persons))

    def with_public_size(self, size: int) -> Self:
        """Return the same examples with this :attr:`public_size`."""
        sized = copy.copy(self)
        sized._public_size = size
        return sized

    def at(self, site: Site) -> Self:
        """Return the same examples with this :attr:`site`."""
        sited = copy.copy(self)
        sited.site = site
        return sited

    def after_round(self, round: int) -> Self:
        """Return the same examples for evaluating with the party's state after ``round``."""
        return self if self.site is None else self.at(replace(self.site, round=round))


@final
class LocalData(Examples):
    """A party's data that only the learner opens, such as a ``DataLoader``. It is never copied into arrays.

    >>> texts = LocalData(lambda: ["short", "a longer text"])
    >>> len(texts), texts.open()[0]
    (2, 'short')

    Its length is the number of examples. If that is unknown, as for a stream or a script, it is 1, and the learner
    reports the true number as the update's weight and as the metric ``examples``.

    Args:
        load: returns a ``DataLoader``, a ``Dataset`` or an iterable of batches; it is called for each training and
            evaluation. None if the learner's own program reads the data.
        options: the party's own settings, such as a path. They never leave the party.
        size: the number of examples; None calls ``load`` once to count them.
        shape: the shape of one example's features, if the samples are (features, target) pairs and it is known.
        has_dicts: whether those pairs are dicts with a label.

    Attributes:
        class_count: the number of classes, for a model that is built from this data; 0 if it is unknown.
    """

    __slots__ = ("_converted", "_load", "_shape", "_size", "class_count", "has_dicts", "options")

    def __init__(
        self,
        load: Callable[[], Any] | None,
        *,
        options: Mapping[str, Any] | None = None,
        size: int | None = None,
        shape: tuple[int, ...] = (),
        has_dicts: bool = False,
    ) -> None:
        super().__init__(np.zeros(0, np.float32))
        self._load = load
        self._shape = shape
        self.has_dicts = has_dicts
        self.class_count = 0
        self._converted: dict[Hashable, Examples] = {}
        # The list is empty until the examples are counted. Copies share it, so that they count only once.
        self._size: list[int | None] = [] if size is None else [size]
        self.options = options or {}

    @staticmethod
    def empty(shape: tuple[int, ...] = ()) -> LocalData:
        """Return data without examples."""
        return LocalData(tuple, size=0, shape=shape)

    def __len__(self) -> int:
        size = self._count()
        return 1 if size is None else size

    def _count(self) -> int | None:
        """Return the number of examples, or None if it is unknown. The first call may open the data to count them."""
        if not self._size:
            size = None if self._load is None else count_examples(self._load())
            self._size.append(size)
        return self._size[0]

    @property
    def has_size(self) -> bool:
        """Whether the number of examples is known."""
        return self._count() is not None

    @property
    def has_loader(self) -> bool:
        """Whether the data can be opened, rather than being read by the learner's own program."""
        return self._load is not None

    @property
    def shape(self) -> tuple[int, ...]:
        return self._shape

    def derive(self, view: Callable[[Any], Any], size: int | None = None) -> LocalData:
        """Return data that opens as ``view(self.open())``, such as a subset."""
        return LocalData(
            lambda: view(self.open()), options=self.options, size=size, shape=self._shape, has_dicts=self.has_dicts
        )

    def with_class_count(self, class_count: int) -> LocalData:
        """Return the same data with this ``class_count``."""
        counted = copy.copy(self)
        counted.class_count = class_count
        return counted

    def convert_once(self, key: Hashable, convert: Callable[[LocalData], Examples]) -> Examples:
        """Return ``convert(self)``, which this data and its copies compute only once for each ``key``."""
        if key not in self._converted:
            self._converted[key] = convert(self)
        return copy.copy(self._converted[key])

    def __repr__(self) -> str:
        return "<LocalData>"

    def open(self) -> Any:
        """Return the party's loader, dataset or iterable.

        Raises:
            DataError: the data has only options, for a program that reads the data itself.
        """
        if self._load is None:
            raise DataError(
                "this learner needs batches, but the party's data has only options; pass loader= to hs.data.local, or"
                " bind a 'loader:' or 'folder:' source"
            )
        return self._load()

    @property
    def x(self) -> Array:
        self._reject()

    @property
    def base(self) -> tuple[Array, Array]:
        self._reject()

    def subset(self, places: npt.NDArray[Any]) -> Examples:
        if len(places):
            self._reject()
        return LocalData.empty(self._shape)

    def read_by(self, features: Callable[[Array, npt.NDArray[np.integer] | None], Array]) -> Examples:
        self._reject()

    def named(self, ref: tuple[int, int] | None) -> Examples:
        named = copy.copy(self)
        named.ref = ref
        return named

    def _reject(self) -> NoReturn:
        raise DataError(
            "this step needs the examples as arrays, but the party's data is read lazily by the learner; load it with"
            " hs.data.arrays, or from an npz, csv or parquet source"
        )


def count_examples(source: Any) -> int | None:
    """Return the number of examples that one pass over a loader or dataset reads; None if it has no length."""
    # A Keras PyDataset's length is in batches.
    if hasattr(source, "num_batches") and hasattr(source, "on_epoch_end"):
        return None

    # A DataLoader's length is in batches too. Its sampler knows how many examples a pass draws, or else its dataset does.
    batch_sampler = getattr(source, "batch_sampler", None)
    sampler: Any = getattr(batch_sampler, "sampler", None)
    dataset = getattr(source, "dataset", source)
    for candidate in (sampler, dataset):
        try:
            return len(candidate)
        except TypeError:
            continue
    return None


def make_empty_like(examples: Examples) -> Examples:
    """Return no examples, of the same kind and shape."""
    if isinstance(examples, LocalData):
        return LocalData.empty(examples.shape)
    x, y = examples.base
    return Examples(x, y, rows=np.zeros(0, np.int64))


def join_examples(first: Examples, second: Examples) -> Examples:
    """Return the labelled examples of both. If they select rows of the same arrays, so does the result."""
    if not len(second):
        return first

    have_same_arrays = all(own is other for own, other in zip(first.base, second.base, strict=True))
    if have_same_arrays and first.rows is not None and second.rows is not None:
        joined = first.named(None)
        joined.rows = np.concatenate([first.rows, second.rows])
        return joined

    persons = None
    if first.persons is not None and second.persons is not None:
        persons = np.concatenate([first.persons, second.persons])

    x = np.concatenate([first.x, second.x])
    y = np.concatenate([first.y, second.y])
    return Examples(x, y, weights=weights_of([first, second]), persons=persons)


def weights_of(parts: Sequence[Examples]) -> Array | None:
    """Concatenate the parts' weights, with 1 for a part that has none; None if no part has weights."""
    if all(part.weights is None for part in parts):
        return None
    return np.concatenate([np.ones(len(part)) if part.weights is None else part.weights for part in parts])


class RowProblems(NamedTuple):
    """The numbers of a cohort's rows that do not fit a finished model.

    Args:
        incomplete: left out for lack of a label, or of a value that the model cannot fill.
        unknown_class: left out because the model lacks their class.
        unknown_value: kept, with a category or an empty cell that did not occur in training.
    """

    incomplete: int = 0
    unknown_class: int = 0
    unknown_value: int = 0


class Shard(msgspec.Struct, frozen=True, gc=False):
    """One party's local training and test examples, either of which may be empty.

    Args:
        train, test: the examples.
        features: the name of each feature column; empty for non-tabular data.
        codes: a string per column that identifies its encoding, so that parties can detect equal numbers with different
            meanings; empty if all columns are plain numbers.
        classes: the class names, by class index; empty for real-valued targets.
        mixed_by: the source option that makes a row's features depend on other rows; empty if there is none.
        public: a public dataset that all parties hold, for protocols that compare models on it; or None.
        table: for a query, all of the party's rows with the source's own columns; None if the source is no table.
        dataset: for vertical data, the party's :class:`~hansa.data.Dataset`; otherwise None.
        scaling: for vertical data, the center and scale of each feature, whose value in the source is
            ``x * scale + center``; empty if the features are unscaled.
        output_checker: the disclosure control of the site that holds the data; None if it has no rules of its own.
        data_version: the :class:`~hansa.deployment.wire.data_version.DataVersion` of the rows; None in a simulation.
        recipe: how a table's columns became the features; see :mod:`hansa.data.readers.inference_rows`.
        unshared_columns: the columns of a training table whose names may not leave the site.
        neutralized: the columns in which :mod:`hansa.data.training_check` has found training values that single people out.
        has_unchecked_peers: whether a server knows that no party has an output checker, as in a plain simulation.
        row_problems: what did not fit, if the rows were encoded for a finished model; otherwise None.
        people_left_out: the number of people whom that check has left out; 0 if it has replaced their values instead.
        for_other_model: the same rows as a second finished model reads them, if the plan compares two; otherwise None.
        subgroup_values: if an evaluation has subgroups, the text of their column in each entry of the examples' arrays.
        bends: the indices of the features that get a bend in the run's initial model; see :mod:`hansa.core.model.bends`.
        indicator_groups: for the server of proposed trees, the first feature and the width of each one-hot encoded column.
    """

    train: Examples
    test: Examples
    features: tuple[str, ...] = ()
    codes: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    mixed_by: str = ""
    public: Examples | None = None
    table: Table | None = None
    dataset: Any = None
    scaling: tuple[tuple[float, float], ...] = ()
    output_checker: OutputChecker | None = None
    data_version: Any = None
    recipe: Mapping[str, Any] | None = None
    unshared_columns: tuple[str, ...] = ()
    neutralized: tuple[str, ...] = ()
    has_unchecked_peers: bool = False
    row_problems: RowProblems | None = None
    people_left_out: int = 0
    for_other_model: Shard | None = None
    bends: tuple[int, ...] = ()
    indicator_groups: tuple[tuple[int, int], ...] = ()
    subgroup_values: Array | None = None


def attach_site(shard: Shard, site: Site) -> Shard:
    """Return the shard with ``site`` attached to its training and test examples."""
    site = dataclasses.replace(site, held_out=shard.test)
    return msgspec.structs.replace(shard, train=shard.train.at(site), test=shard.test.at(site))


def has_index_names(classes: Sequence[str]) -> bool:
    """Return whether the class names are their own indices: 0, 1, 2 and so on."""
    return list(classes) == [str(index) for index in range(len(classes))]


def has_integer_names(classes: Sequence[str]) -> bool:
    """Return whether all class names are integers."""
    return all(name.removeprefix("-").isdecimal() for name in classes)


def require_numbers(classes: Sequence[str]) -> None:
    """Check that a regression model would not be fitted to arbitrary class indices.

    Two named classes are allowed: the model then predicts the probability of the second.

    >>> require_numbers(["0", "1", "2"])
    >>> require_numbers(["well", "ill"])

    Args:
        classes: as in :class:`Shard`.

    Raises:
        ConfigError: the class indices are not meaningful as numbers.
    """
    integers = has_integer_names(classes)
    are_two_named_classes = len(classes) == 2 and not integers
    if has_index_names(classes) or are_two_named_classes:
        return

    if integers:
        hint = "add task=regression to the source"
    else:
        hint = "write numbers, or choose a model of classes, such as softmax"

    preview = ", ".join(classes[:3])
    if len(classes) > 3:
        preview += ", ..."
    raise ConfigError(f"the targets are read as the classes {preview}, and this model predicts numbers; {hint}")


def require_independent_rows(mixed_by: str) -> None:
    """Check that each row's features depend only on that row, as example-level DP requires.

    Args:
        mixed_by: as in :class:`Shard`.

    Raises:
        ConfigError: preprocessing mixes information across rows.
    """
    if not mixed_by:
        return

    is_split = mixed_by.startswith((fitted_steps.SPLIT_BY, fitted_steps.UNRECORDED_SPLIT))
    affected = "split" if is_split else "features"
    raise ConfigError(
        f"{describe_step(mixed_by)}, which lets each row change the {affected} of others and so breaks"
        f" row-level differential privacy; {suggest_remedy(mixed_by)}"
    )


def describe_step(step: str) -> str:
    """Return the clause that names a fitted preprocessing step in an error, even one that the user has never written."""
    if step == fitted_steps.MEAN_IMPUTATION:
        return f"any gap in a numeric column would get the column's mean (by default, or with {step})"
    return f"the data are read with {step}"


def suggest_remedy(step: str) -> str:
    """Return the data-independent replacement for a preprocessing step that is fitted on the rows."""
    if step.endswith(fitted_steps.STORED_POPULATION):
        return "use the source itself, or write the population again with hansa partition and without standardize"
    if step.startswith(fitted_steps.SPLIT_BY):
        return "mark the test rows in a column and use split_by=column:COLUMN, or set test = 0"
    if step.startswith(fitted_steps.CLASSES):
        return "list the target's categories in a codebook, or for arrays its classes in classes="
    if step.startswith(fitted_steps.INFERRED_CATEGORIES):
        return "list the column's categories in a codebook"
    if step.startswith(fitted_steps.MEAN_IMPUTATION):
        return (
            "give every numeric column a fill in a codebook, even one without missing values. In a plan's [codebook], a"
            " public range serves as both fill and scale, as in age = { range = [18, 100] }. Or leave out the incomplete"
            ' rows, with missing = "drop" under [preparation]'
        )
    if step.startswith(fitted_steps.STANDARDIZATION):
        return "remove it, and give each numeric column a mean and a std in a codebook instead"

    return "remove it, or take the columns' scales and fill values from a codebook"
