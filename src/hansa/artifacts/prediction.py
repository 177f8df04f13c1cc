"""Tabular inference with a run's trained model.

:func:`predict` encodes a table's rows by the *recipe*, the preprocessing that training recorded in the run's feature
schema. It then converts the model's raw outputs to class names, probabilities or regression values.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias, final

import msgspec
import numpy as np

from hansa.artifacts import formats
from hansa.artifacts.strict_json import dumps
from hansa.core.examples import has_index_names
from hansa.core.learner import Learner, Scale, SupportsOutputScale, SupportsPredict
from hansa.core.params import Params
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.tensor import Array, softmax
from hansa.data import FederatedData
from hansa.data.readers import inference_rows
from hansa.data.readers.raw_table import RawTable
from hansa.data.signature.signature import Signature, describe
from hansa.errors import ConfigError
from hansa.learners.training.minibatches import join_batches

FILE: Final = "features.json"
"""The run folder's feature schema: feature shape and names, preprocessing recipe and class names."""

_BATCH_TOLERANCE: Final = 1e-4
"""The relative difference up to which a row's outputs alone and in a batch differ only by rounding."""

Prediction: TypeAlias = str | float | list[float] | None
"""A class name, one or more regression values, or None for a row that lacks a required feature."""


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
        probabilities: the per-row probability of each class, keyed by class name; empty unless requested.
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
        strict: refuse an unknown category or a first empty cell, instead of warning of it.

    Raises:
        ConfigError: the training data was not tabular, or the learner cannot produce predictions or probabilities.
        DataError: the table does not match the training schema.
    """
    schema = _select_schema(folder, like)
    if not schema.get("recipe") or not isinstance(learner, SupportsPredict):
        raise make_no_recipe_error(folder)

    recipe = inference_rows.get_party_recipe(schema["recipe"], party)
    dtype = schema.get("dtype", "float32")

    # ``x`` holds the features of the readable rows only, and ``rows`` their positions in the table.
    table, x, rows = inference_rows.read(source, recipe, float64=dtype != "float32", strict=strict)
    classes: list[str] = schema["classes"]
    if with_probabilities and not classes:
        raise ConfigError(f"{folder} is a regression model, so it has no class probabilities")

    if not len(x):
        blank: list[Any] = [None] * len(table.origins)
        blank_by_class = {name: list(blank) for name in classes} if with_probabilities else {}
        return Predictions(table, blank, blank_by_class)

    # A model that was trained on integers, such as token IDs, gets integers again.
    if np.dtype(dtype).kind in "iu" and np.array_equal(x, np.trunc(x)):
        x = x.astype(np.int64)

    output = _predict_independently(learner, params, x)
    predictions = _to_predictions(learner, params, x, output, classes)

    by_class = {}
    if with_probabilities:
        columns = probabilities(learner, params, x, output).T.tolist()
        by_class = dict(zip(classes, columns, strict=False))

    n_rows = len(table.origins)
    return Predictions(
        table=table,
        values=_scatter(predictions, rows, n_rows),
        probabilities={name: _scatter(column, rows, n_rows) for name, column in by_class.items()},
    )


def _select_schema(folder: Path, like: FederatedData | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the feature schema that ``like`` is or has, or else the folder's."""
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


def _to_predictions(learner: Learner, params: Params, x: Array, output: Array, classes: list[str]) -> list[Prediction]:
    """Convert the model's output for ``x`` to a class name or regression values for each row."""
    if not classes or _regresses_on_indices(learner, classes, output):
        return _to_regression_values(output)

    # A learner may have more outputs than the data have classes; the surplus ones name no class.
    if output.ndim == 2 and len(classes) > 1:
        output = output[:, : len(classes)]
    return [classes[index] for index in predict_classes(learner, params, x, output).tolist()]


def make_no_recipe_error(source: Path) -> ConfigError:
    """Return the error for a model that cannot read a table."""
    reader = "read_model" if source.is_file() else "read_run"
    return ConfigError(
        f"{source} has no preprocessing recipe for tables. On a node that trained the model, name its data with "
        f"--data; otherwise use the model directly: hansa.{reader}({str(source)!r}).model()"
    )


def _predict_independently(learner: SupportsPredict, params: Params, x: Array) -> Array:
    """Return the model's outputs, computed row by row if a trial shows that a row's output depends on its batch.

    That is so for dropout that stays on in evaluation mode, or for normalization without running statistics.

    Raises:
        ConfigError: the model needs several rows at once.
    """
    output = np.asarray(learner.predict(params, x))

    def predict_row(row: int) -> Array:
        try:
            return np.asarray(learner.predict(params, x[row : row + 1]))
        except ValueError as error:
            raise ConfigError(
                f"the model cannot predict a row by itself, so its predictions would depend on the other rows ({error});"
                " a BatchNorm layer needs track_running_stats=True"
            ) from error

    def agrees_with_batch(row: int) -> bool:
        alone = predict_row(row)[0]
        tolerance = _BATCH_TOLERANCE * max(1.0, float(np.abs(alone).max(initial=0.0)))
        return np.allclose(alone, output[row], rtol=0, atol=tolerance, equal_nan=True)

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

    is_margin = _get_output_scale(learner, params, x) in ("logits", "scores")
    threshold = 0.0 if is_margin else 0.5
    return (output.reshape(len(output)) > threshold).astype(np.int64)


def _regresses_on_indices(learner: Learner, classes: list[str], output: Array) -> bool:
    """Return whether a regression model was fitted to small integers, such as counts, that the source read as classes."""
    from hansa.learners.boosting.external_trees import GrowsTrees  # it imports all of gradient boosting

    if isinstance(learner, GrowsTrees) and learner.form.loss in ("poisson", "cox"):
        return True

    is_one_number_per_row = output.dtype.kind == "f" and output.size == len(output)
    return len(classes) > 2 and is_one_number_per_row and has_index_names(classes)


def probabilities(learner: Learner, params: Params, x: Array, output: Array) -> Array:
    """Convert classifier outputs to class probabilities, shape (n, classes).

    Args:
        learner, params, x, output: as for :func:`predict_classes`.

    Raises:
        ConfigError: the outputs are neither logits nor probabilities, or the learner does not declare their scale.
    """
    scale = _get_output_scale(learner, params, x)
    if scale in ("scores", "numbers"):
        raise ConfigError(
            f"the {scale} that {type(learner).__name__} predicts are not probabilities; train it with a probabilistic loss"
        )

    output = output.reshape(len(output), -1).astype(np.float64)
    if output.shape[1] == 1:
        # A single output belongs to the second class. For a logit z, sigmoid(z) = softmax([0, z])[1].
        first_class = np.zeros_like(output) if scale == "logits" else 1.0 - output
        output = np.hstack([first_class, output])

    if scale == "probabilities":
        return output
    return softmax(output)


def _get_output_scale(learner: Learner, params: Params, x: Array) -> Scale:
    if isinstance(learner, SupportsOutputScale):
        return with_standard_names(learner).output_type(params, x)
    raise ConfigError(
        f"{type(learner).__name__} does not declare the scale of its outputs; implement the method 'output_type' of hansa.core.learner.SupportsOutputScale"
    )


def _to_regression_values(output: Array) -> list[Prediction]:
    if output.ndim == 2 and output.shape[1] == 1:
        output = output[:, 0]
    numbers: list[Prediction] = output.tolist()
    return numbers
