"""Predictions of a model that was trained on a lazy ``folder:`` or ``text:`` source, by its signature's ``preparation``."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.artifacts.prediction import EncodedRows, Predictions, Predictor, make_no_recipe_error
from hansa.config.source_options import UNNAMED_OBJECT
from hansa.core.escaping import printable
from hansa.core.examples import LocalData
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.data.lazy.folder_source import make_image_reader
from hansa.data.readers import inference_rows
from hansa.data.readers.formats.class_folders import PATH, read_new_images
from hansa.data.readers.raw_table import RawTable
from hansa.data.signature.signature import Signature
from hansa.errors import ConfigError, DataError, join_names

_TEXT: Final = "text"


class _Inputs(NamedTuple):
    """New rows, their column of paths or texts, and the function that gives a cell's array and its form for the learner."""

    table: RawTable
    column: str
    prepare: Callable[[str], tuple[Array, Any]]


def infer_lazily(
    model_path: Path,
    learner: Learner,
    params: Params,
    signature: Signature,
    source: Any,
    *,
    with_probabilities: bool,
    strict: bool,
    threshold: float | None,
) -> Predictions:
    """Predict an image, a folder of them, or a table with the column ``path`` or ``text``.

    Raises:
        ConfigError: the model's preparation cannot be repeated, or it predicts no class or number.
        DataError: no row can be read, or with ``strict``, some row cannot.
    """
    preparation = signature.preparation
    if not isinstance(learner, SupportsPredict) or UNNAMED_OBJECT in preparation.values():
        raise make_no_recipe_error(model_path)

    has_images = preparation.get("scheme") == "folder"
    inputs = _open_images(source, preparation) if has_images else _open_texts(source, preparation)
    example, outputs = _compute_outputs(partial(learner.predict, params), inputs, strict=strict)
    output = np.concatenate(list(outputs.values()))

    classes = signature.classes
    width = output[0].size
    if not classes and (has_images or width > 1):
        classes = [str(index) for index in range(max(width, 2))]
        warnings.warn(
            "the model does not record the names of its classes, so they are numbered in the sites' order; to keep"
            " them, list label.categories under the plan's [codebook]",
            stacklevel=2,
        )

    recipe = {"columns": [inputs.column]}
    schema = {"classes": classes, "shape": example.shape[1:], "dtype": example.dtype.name, "recipe": recipe}
    rows = EncodedRows(example, np.array(list(outputs)), len(inputs.table.origins))
    predictor = Predictor(model_path, learner, params, schema)
    values, by_class = predictor.predict(
        rows, with_probabilities=with_probabilities, threshold=threshold, output=output
    )
    return Predictions(inputs.table, values, by_class)


def _compute_outputs(apply: Callable[[Any], Array], inputs: _Inputs, *, strict: bool) -> tuple[Array, dict[int, Array]]:
    """Return one input, and the output of each readable row. Single rows need neither padding nor much memory."""
    example = None
    outputs = {}
    for row, cell in enumerate(inputs.table.columns[inputs.column]):
        try:
            example, batch = inputs.prepare(cell)
        except DataError as error:
            problem = f"{inputs.table.origins[row]}: {error}"
            if strict:
                raise DataError(problem) from None
            warnings.warn(f"skipping {problem}", stacklevel=2)
            continue

        outputs[row] = np.asarray(apply(batch))
        if outputs[row].ndim > 2:
            raise ConfigError("the model has an output for each token or pixel; use it in Python, through run.model()")

    if example is None:
        raise DataError(f"no cell of '{inputs.column}' can be read")
    return example, outputs


def _open_images(source: Any, preparation: Mapping[str, str]) -> _Inputs:
    if inference_rows.holds_images(source):
        table = read_new_images(source)
        column = PATH
    else:
        table, column = _read_column(source, PATH)

    folder = inference_rows.find_folder(source)
    read_image = make_image_reader(preparation)

    def prepare(cell: str) -> tuple[Array, Array]:
        try:
            x = np.asarray(read_image(str(folder / cell)))[None]
        except DataError as error:
            raise DataError(f"'{printable(cell)}' cannot be read: {error}") from None
        return x, x

    return _Inputs(table, column, prepare)


def _open_texts(source: Any, preparation: Mapping[str, str]) -> _Inputs:
    from hansa.data.lazy.tokens import PadBatch, find_max_length, load_tokenizer  # it imports PyTorch

    table, column = _read_column(source, _TEXT)
    tokenizer = load_tokenizer(preparation.get("tokenizer", ""))
    max_length = find_max_length(tokenizer, int(preparation.get("max_length", 0)))

    def prepare(cell: str) -> tuple[Array, LocalData]:
        if not cell:
            raise DataError("the text is empty")

        ids = tokenizer(cell, truncation=True, max_length=max_length)["input_ids"]
        batch = PadBatch(0)([{"input_ids": ids, "attention_mask": [1] * len(ids)}])
        return np.array([ids], np.int64), LocalData(lambda: iter([batch]))

    return _Inputs(table, column, prepare)


def _read_column(source: Any, column: str) -> tuple[RawTable, str]:
    """Return a table with the name of the model's column in it, which may be any if it has no other."""
    table, name, _ = inference_rows.read_table(source, {"columns": [column], "reading": {"codebook": {column: {}}}})
    if len(table.columns) == 1:
        (column,) = table.columns
    if column not in table.columns:
        raise DataError(f"{name} has no column '{column}'; give that name to one of {join_names(table.columns)}")
    return table, column
