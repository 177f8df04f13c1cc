"""Predicts the rows of a table with a run's trained model, for ``hansa predict`` and for saved runs and models.

A model must see a new row exactly as it saw its training rows. Training therefore records a *feature schema*, which is a
:class:`~hansa.data.signature.signature.Signature` as a dictionary. It holds the class names and the *recipe*: the fitted
preprocessing, such as each column's categories and scaling. :class:`Predictor` works in three steps:

1. :meth:`Predictor.encode` applies the recipe, which turns the table into features ``x``. It may skip a row that lacks a
   required value.
2. :meth:`Predictor.compute_output` applies the model to ``x``. The *output* is raw, and its *scale* says whether it holds
   logits, probabilities, or something else; see :data:`~hansa.core.learner.Scale`.
3. :meth:`Predictor.predict` converts the output to class names, probabilities or regression values. It returns one for
   each row of the table, with None for a skipped row.

:meth:`Predictor.infer` does all three, and :func:`predict` does so for a run folder.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import compress
from numbers import Real
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias, final

import msgspec
import numpy as np

from hansa.artifacts import formats
from hansa.artifacts.strict_json import dumps
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import has_index_names
from hansa.core.learner import Learner, Scale, SupportsOutputScale, SupportsPredict
from hansa.core.params import Params
from hansa.core.tensor import Array, sigmoid, softmax
from hansa.data import FederatedData
from hansa.data.readers import inference_rows
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.single_row import RowEncoder
from hansa.data.signature.signature import Signature, describe
from hansa.errors import ConfigError
from hansa.learners.training.minibatches import join_batches

FILE: Final = "features.json"
"""The run folder's feature schema: feature shape and names, preprocessing recipe and class names."""

_BATCH_TOLERANCE: Final = 1e-4
"""The relative tolerance within which a row's output must be the same alone as in a batch."""

Prediction: TypeAlias = str | float | list[float] | None
"""A class name, one or more regression values, or None for a row that lacks a required feature. For a multi-label model, it
is the names of the targets whose probability reaches the threshold, joined by ``|``."""


def described(data: FederatedData) -> dict[str, Any]:
    """Return a dataset's feature schema as JSON-compatible data."""
    return describe(data).to_dict()


def serialize_schema(data: FederatedData | Signature) -> bytes:
    """Return the content of :data:`FILE`."""
    signature = data if isinstance(data, Signature) else describe(data)
    return dumps(formats.FEATURES.mark(signature.to_dict()), indent=2).encode() + b"\n"


def read_schema(folder: Path) -> dict[str, Any]:
    """Return the content of :data:`FILE`; empty where the folder has none.

    Raises:
        ConfigError: the file is damaged, or has a newer format.
    """
    try:
        schema = formats.FEATURES.unmark(json.loads((folder / FILE).read_text(encoding="utf-8")), folder / FILE)
        msgspec.convert(schema, Signature)
    except OSError:
        return {}
    except (ValueError, AttributeError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigError(f"{folder / FILE} is damaged: {error}") from None
    return schema


@final
@dataclass(frozen=True)
class Predictions:
    """A model's predictions for a table.

    Args:
        table: the input rows.
        values: the prediction for each row.
        probabilities: the per-row probability of each class, keyed by class name; empty unless requested. A multi-label
            model always has those of its targets.
    """

    table: RawTable
    values: list[Prediction]
    probabilities: Mapping[str, list[float | None]]


def predict(
    folder: Path,
    learner: Learner,
    params: Params,
    source: Any,
    party: str = "",
    like: FederatedData | Mapping[str, Any] | None = None,
    with_probabilities: bool = False,
    *,
    strict: bool = False,
) -> Predictions:
    """Predict each row of a table.

    Args:
        folder: the run folder.
        learner, params: the run's model.
        source: a path or data frame; only the training feature columns are required.
        party: the party whose scaling to use, if features were standardized per party.
        like: a dataset with the same preprocessing, or its schema, for folders that do not record one.
        with_probabilities: whether to return class probabilities as well.
        strict: refuse an unknown category, or an empty cell in a column that had none in training, instead of warning.

    Raises:
        ConfigError: the training data was not tabular, or the learner cannot produce predictions or probabilities.
        DataError: the table does not match the training schema.
    """
    predictor = Predictor(folder, learner, params, _select_schema(folder, like), party)
    return predictor.infer(source, with_probabilities=with_probabilities, strict=strict)


class EncodedRows(NamedTuple):
    """The features ``x`` of the rows that a model can read, and their positions among the table's ``n_rows``."""

    x: Array
    positions: Array
    n_rows: int


@final
class Predictor:
    """A model that is prepared for many predictions: whatever does not depend on the rows is computed once.

    Args:
        folder, learner, params, party: as for :func:`predict`.
        schema: the feature schema.

    Raises:
        ConfigError: the training data was not tabular, or the learner cannot predict.
    """

    def __init__(
        self, folder: Path, learner: Learner, params: Params, schema: Mapping[str, Any], party: str = ""
    ) -> None:
        from hansa.learners.boosting.external_trees import GrowsTrees  # it imports all of gradient boosting

        if not schema.get("recipe") or not isinstance(learner, SupportsPredict):
            raise make_no_recipe_error(folder)

        self._folder = folder
        self._learner: Learner = learner
        self._params = params
        self._schema = schema
        self._classes: list[str] = schema["classes"]
        self._dtype = np.dtype(schema.get("dtype", "float32"))
        self._needs_float64 = self._dtype != np.float32
        self._recipe = inference_rows.get_party_recipe(schema["recipe"], party)

        self._apply: Callable[[Array], Array] = partial(learner.predict, params)
        self._predicts_rates = False  # true for counts and hazards, whose targets may look like classes
        if isinstance(learner, GrowsTrees):  # The learner would decode and check its trees at each call.
            self._apply = learner.form.trees(params).predict
            self._predicts_rates = learner.form.loss in ("poisson", "cox", "survival")

    @cached_property
    def _row_encoder(self) -> RowEncoder:
        return RowEncoder(self._recipe)

    def _make_trial_row(self) -> Array:
        """Return one row of zeros, whose output shows what kind of model this is before any table has been read."""
        n_features = len(self._schema.get("features", ()))
        shape = self._schema.get("shape") or [n_features]
        dtype = np.float64 if self._needs_float64 else np.float32
        return self._restore_integers(np.zeros((1, *shape), dtype))

    @cached_property
    def is_classifier(self) -> bool:
        """Whether the model predicts classes."""
        if not self._classes:
            return False

        trial_output = self.compute_output(self._make_trial_row())
        return self._is_classifier_output(trial_output)

    @cached_property
    def is_multilabel(self) -> bool:
        """Whether the model has a probability for each of several targets."""
        return (
            not self._classes
            and get_learner_facts(self._learner).loss == "logistic"
            and self.output_scale == "label_logits"
        )

    @cached_property
    def output_scale(self) -> Scale | None:
        """The scale of the model's outputs; None if the learner does not declare it."""
        if not isinstance(self._learner, SupportsOutputScale):
            return None
        return _get_output_scale(self._learner, self._params, self._make_trial_row())

    def infer(
        self, source: Any, *, with_probabilities: bool = False, strict: bool = False, threshold: float | None = None
    ) -> Predictions:
        """Return a table with its predictions."""
        table, rows = self._read(source, strict=strict, may_skip=True)
        values, by_class = self.predict(rows, with_probabilities=with_probabilities, threshold=threshold)
        return Predictions(table, values, by_class)

    def encode(self, source: Any, *, strict: bool = False, may_skip: bool = True) -> EncodedRows:
        """Return a table's features; the arguments are those of :func:`hansa.data.readers.inference_rows.read`."""
        # A single row, as in online serving, has a fast path. It returns None for whatever needs the general reader.
        x = self._row_encoder.encode(source, float64=self._needs_float64, strict=strict)
        if x is not None:
            return EncodedRows(self._restore_integers(x), positions=np.arange(1), n_rows=1)

        _, rows = self._read(source, strict=strict, may_skip=may_skip)
        return rows

    def _read(self, source: Any, *, strict: bool, may_skip: bool) -> tuple[RawTable, EncodedRows]:
        if isinstance(source, str):
            source = Path(source)

        table, x, positions = inference_rows.read(
            source, self._recipe, float64=self._needs_float64, strict=strict, may_skip=may_skip
        )
        return table, EncodedRows(self._restore_integers(x), positions, n_rows=len(table.origins))

    def _restore_integers(self, x: Array) -> Array:
        """Give integers to a model that was trained on integers, such as token IDs."""
        if self._dtype.kind in "iu" and np.array_equal(x, np.trunc(x)):
            return x.astype(np.int64)
        return x

    def predict(
        self,
        rows: EncodedRows,
        *,
        with_probabilities: bool = False,
        threshold: float | None = None,
        output: Array | None = None,
    ) -> tuple[list[Prediction], dict[str, list[float | None]]]:
        """Return the ``values`` and the ``probabilities`` of :class:`Predictions`.

        Args:
            rows: the result of :meth:`encode`.
            with_probabilities: whether to return class probabilities as well.
            threshold: the probability from which the second of two classes, or a label, is predicted.
            output: the model's output for the rows, if the caller has computed it already, for example in batches.
                ``rows.x`` then need hold only one of them.

        Raises:
            ConfigError: the model has no probabilities, or cannot use the threshold.
        """
        if self.is_multilabel:
            return self._predict_labels(rows, output, threshold)

        classes = self._classes
        if with_probabilities and not classes:
            raise ConfigError(f"{self._folder} is a regression model, so it has no class probabilities")
        if threshold is not None:
            self._check_threshold(threshold)

        x, positions, n_rows = rows
        if not len(x):  # every row was skipped
            blank: list[Any] = [None] * n_rows
            blank_by_class = {name: list(blank) for name in classes} if with_probabilities else {}
            return blank, blank_by_class

        if output is None:
            output = self.compute_output(x)

        values: list[Prediction]
        if self._is_classifier_output(output):
            class_indices = self.choose_classes(x, output, threshold)
            values = [classes[index] for index in class_indices.tolist()]
        else:
            values = _to_regression_values(output)

        by_class = {}
        if with_probabilities:
            columns = self.compute_probabilities(x, output).T.tolist()
            for name, column in zip(classes, columns, strict=False):  # a learner may have surplus outputs
                by_class[name] = _scatter(column, positions, n_rows)

        return _scatter(values, positions, n_rows), by_class

    def _predict_labels(
        self, rows: EncodedRows, output: Array | None, threshold: float | None
    ) -> tuple[list[Prediction], dict[str, list[float | None]]]:
        """Do as :meth:`predict` does for a multi-label model."""
        if threshold is None:
            threshold = 0.5
        _require_probability(threshold)

        x, positions, n_rows = rows
        if output is None and len(x):
            output = self.compute_output(x)
        elif output is None:
            # Every row was skipped, but the result still needs a column for each label.
            output = self.compute_output(self._make_trial_row())[:0]
        label_probabilities = sigmoid(output.astype(np.float64))

        # A model that was trained on arrays has no names for its outputs.
        n_labels = label_probabilities.shape[1]
        names = self._schema.get("targets") or [str(index) for index in range(n_labels)]

        is_predicted = label_probabilities >= threshold
        predictions = ["|".join(compress(names, row)) for row in is_predicted.tolist()]

        by_label = {}
        for name, column in zip(names, label_probabilities.T.tolist(), strict=True):
            by_label[name] = _scatter(column, positions, n_rows)

        return _scatter(predictions, positions, n_rows), by_label

    def _check_threshold(self, threshold: object) -> None:
        _require_probability(threshold)
        if not self.is_classifier:
            raise ConfigError(f"a threshold needs two classes, but {self._folder} is a regression model")
        if len(self._classes) != 2:
            raise ConfigError(
                f"a threshold needs two classes, but {self._folder} has {len(self._classes)}; apply your own rule to"
                " the output of --probabilities (predict_proba)"
            )

    def compute_output(self, x: Array) -> Array:
        """Return the model's raw output for encoded rows."""
        return _predict_independently(self._apply, x)

    def compute_probabilities(self, x: Array, output: Array) -> Array:
        """Convert the output for ``x`` to class probabilities; see :func:`probabilities`."""
        scale = self.output_scale
        if not scale:
            scale = _get_output_scale(self._learner, self._params, x)  # raises the error for an undeclared scale
        return _to_probabilities(self._learner, scale, output)

    def choose_classes(self, x: Array, output: Array, threshold: float | None = None) -> Array:
        """Convert the output for ``x`` to class indices. A ``threshold`` applies to the second class's probability."""
        if threshold is not None:
            second_class_probabilities = self.compute_probabilities(x, output)[:, 1]
            return (second_class_probabilities >= threshold).astype(np.int64)

        # A learner may have more outputs than the data have classes; the surplus ones name no class.
        if output.ndim == 2 and len(self._classes) > 1:
            output = output[:, : len(self._classes)]
        return predict_classes(self._learner, self._params, x, output)

    def _is_classifier_output(self, output: Array) -> bool:
        """Return whether an output is a classifier's.

        It is not enough that the schema has classes, because the table reader also takes a regression's target for classes
        if it holds small counts. Such a model has the classes "0", "1", "2" and so on, but outputs one float per row.
        """
        if not self._classes or self._predicts_rates:
            return False

        is_one_number_per_row = output.dtype.kind == "f" and output.size == len(output)
        is_count_regression = len(self._classes) > 2 and is_one_number_per_row and has_index_names(self._classes)
        return not is_count_regression


def _require_probability(threshold: object) -> None:
    if isinstance(threshold, bool) or not isinstance(threshold, Real) or not 0 <= float(threshold) <= 1:
        raise ConfigError(f"the threshold must be a probability from 0 to 1, not {threshold!r}")


def _select_schema(folder: Path, like: FederatedData | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the feature schema of ``like`` if that is given, and otherwise the one in the run folder."""
    if like is None:
        return read_schema(folder)
    if isinstance(like, Mapping):
        return like
    return described(like)


def _scatter(values: Iterable[Any], rows: Array, n_rows: int) -> list[Any]:
    """Put each value at its row of the table, and None at the rows that could not be read."""
    column = [None] * n_rows
    for row, value in zip(rows.tolist(), values, strict=True):
        column[row] = value
    return column


def make_no_recipe_error(source: Path) -> ConfigError:
    """Return the error for a model that cannot read a table."""
    reader = "read_model" if source.is_file() else "read_run"
    return ConfigError(
        f"{source} has no preprocessing recipe for tables. On a node that trained the model, name its data with "
        f"--data; otherwise use the model directly: hansa.{reader}({str(source)!r}).model()"
    )


def _predict_independently(apply: Callable[[Array], Array], x: Array) -> Array:
    """Return the model's outputs, computed row by row if a trial shows that a row's output depends on its batch.

    That is so for dropout that stays on in evaluation mode, or for normalization without running statistics.

    Raises:
        ConfigError: the model needs several rows at once.
    """
    output = np.asarray(apply(x))

    def predict_row(row: int) -> Array:
        try:
            return np.asarray(apply(x[row : row + 1]))
        except ValueError as error:
            raise ConfigError(
                f"the model cannot predict a row by itself, so its predictions would depend on the other rows ({error});"
                " a BatchNorm layer needs track_running_stats=True"
            ) from error

    def agrees_with_batch(row: int) -> bool:
        alone = predict_row(row)[0]
        tolerance = _BATCH_TOLERANCE * max(1.0, float(np.abs(alone).max(initial=0.0)))
        return np.allclose(alone, output[row], rtol=0, atol=tolerance, equal_nan=True)

    # Predicting every row alone is slow, so only the first, the middle and the last are tried.
    trial_rows = {0, len(x) // 2, len(x) - 1}
    if len(x) > 1 and not all(agrees_with_batch(row) for row in trial_rows):
        return join_batches(map(predict_row, range(len(x))), len(x))

    return output


def predict_classes(learner: Learner, params: Params, x: Array, output: Array) -> Array:
    """Convert classifier outputs to class indices, shape (n,).

    *Guarantees*: each index depends only on its own row's output.

    Args:
        learner, params: the model.
        x: the features, shape (n, ...).
        output: the model's output for ``x``.

    Raises:
        ConfigError: a binary classifier has a single output and the learner does not declare its scale.
    """
    if output.ndim > 1 and output.shape[1] > 1:
        best: Array = output.argmax(axis=1)
        return best

    if output.dtype.kind in "iub":
        return output.reshape(len(output)).astype(np.int64, copy=False)  # already a class index

    # A single float belongs to the second class. The boundary is 0 for a logit or a score, and otherwise 0.5.
    is_margin = _get_output_scale(learner, params, x) in ("logits", "scores")
    threshold = 0.0 if is_margin else 0.5
    return (output.reshape(len(output)) > threshold).astype(np.int64)


def probabilities(learner: Learner, params: Params, x: Array, output: Array) -> Array:
    """Convert classifier outputs to class probabilities, shape (n, classes).

    Args:
        learner, params, x, output: as for :func:`predict_classes`.

    Raises:
        ConfigError: the outputs are neither logits nor probabilities, or the learner does not declare their scale.
    """
    return _to_probabilities(learner, _get_output_scale(learner, params, x), output)


def _to_probabilities(learner: Learner, scale: Scale, output: Array) -> Array:
    if scale in ("scores", "numbers"):
        raise ConfigError(
            f"the {scale} that {type(learner).__name__} predicts are not probabilities; train it with a probabilistic loss"
        )

    output = output.reshape(len(output), -1).astype(np.float64)
    if scale == "label_logits":
        return sigmoid(output)
    if output.shape[1] == 1:
        # A single output belongs to the second class. For a logit z, sigmoid(z) = softmax([0, z])[1].
        first_class = np.zeros_like(output) if scale == "logits" else 1.0 - output
        output = np.hstack([first_class, output])

    if scale == "probabilities":
        return output
    return softmax(output)


def _get_output_scale(learner: Learner, params: Params, x: Array) -> Scale:
    if isinstance(learner, SupportsOutputScale):
        return learner.output_type(params, x)
    raise ConfigError(
        f"{type(learner).__name__} does not declare the scale of its outputs; implement the method 'output_type' of hansa.core.learner.SupportsOutputScale"
    )


def _to_regression_values(output: Array) -> list[Prediction]:
    if output.ndim == 2 and output.shape[1] == 1:
        output = output[:, 0]
    numbers: list[Prediction] = output.tolist()
    return numbers
