"""The fitted preprocessing that turns rows of a table into a model's features."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Any, final

from hansa.core.tensor import Array
from hansa.data.dataset import Dataset
from hansa.data.federated import FederatedData
from hansa.data.readers import inference_rows
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.derived.variables import list_input_columns
from hansa.data.readers.limits import report_memory_error
from hansa.data.signature.affine import Affine, list_columns
from hansa.errors import DataError


@final
@dataclass(frozen=True, slots=True, repr=False)
class Preprocessor:
    """Imputation, categorical encoding and scaling, as fitted on the training data.

    Nothing is fitted on new rows, so a row's features do not depend on the other rows.

    >>> from hansa.data import load
    >>> fitted = Preprocessor.of(load("csv:train.csv?target=sick&missing=mean"))  # doctest: +SKIP
    >>> x = Preprocessor(fitted.to_dict()).transform("new.csv")  # doctest: +SKIP

    Args:
        recipe: the plain form, as :meth:`to_dict` returns it.

    Raises:
        DataError: the recipe names no columns, because the data was no table.
    """

    recipe: Mapping[str, Any]

    def __post_init__(self) -> None:
        if not self.recipe.get("columns"):
            raise DataError("the data has no feature columns, so it has no preprocessor; load a table with target=")

    def __repr__(self) -> str:
        return f"<Preprocessor: {len(self.columns):,} columns>"

    @staticmethod
    def of(data: Dataset | FederatedData, *, party: str = "") -> Preprocessor:
        """Return the preprocessor of a dataset or of partitioned data; ``party`` selects one under ``standardize=party``.

        Raises:
            DataError: the data is no table, the party is unknown, or standardization is not fitted yet.
        """
        if isinstance(data, Dataset) and data.ids is not None and data.raw.error:
            raise DataError(data.raw.error)
        if isinstance(data, Dataset) and data.standardize != "none":
            raise DataError(f"{data.name} is standardized when it is partitioned; pass the result of partition()")

        recipe = data.recipe
        if not recipe and isinstance(data, FederatedData) and data.read_table:
            recipe = data.read_table().recipe
        if party:
            recipe = inference_rows.get_party_recipe(recipe, party)
        return Preprocessor(recipe)

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that a table must have."""
        return list_input_columns(self.recipe)

    def to_dict(self) -> dict[str, Any]:
        """Return the plain form, which JSON can store."""
        return copy.deepcopy(dict(self.recipe))

    def transform(self, table: Any, *, party: str = "", float64: bool = False, strict: bool = False) -> Array:
        """Return the features of a table, one row for each of its rows.

        Args:
            table: a data frame, or the path of a file in any table format. Other columns are ignored.
            party: the party whose statistics apply, under ``standardize=party``.
            float64: return unrounded features instead of float32.
            strict: refuse an unknown category or a first empty cell, instead of warning of it.

        Raises:
            DataError: a column is absent, or a value cannot be encoded or is missing without a value to impute.
        """
        if not (isinstance(table, str | PathLike) or is_frame(table)):
            raise DataError(f"expected a data frame or the path of a table, not {type(table).__name__}")

        source = table if is_frame(table) else Path(table)
        recipe = allow_empty_cells(inference_rows.get_party_recipe(self.recipe, party))
        with report_memory_error("the table"):
            _, x, _ = inference_rows.read(source, recipe, float64=float64, strict=strict, may_skip=False)
        return x


def allow_empty_cells(recipe: Mapping[str, Any], *, accepts_nan: bool = False) -> Mapping[str, Any]:
    """Return a recipe that accepts empty numbers, even if its training allowed none.

    A model that ``accepts_nan`` gets NaN. Any other gets the column's ``fill``, or else the mean by which the column is
    standardized. If the recipe has neither, the row still cannot be encoded.
    """
    if inference_rows.parse_options(recipe).missing != "error":
        return recipe

    means = Affine.of(recipe).mean
    codebook = {}
    for column in list_columns(recipe):
        codebook[column.name] = dict(column.code)
        if not column.categories and ("mean" in recipe or column.code.keys() & {"mean", "deviation"}):
            codebook[column.name].setdefault("fill", float(means[column.start]))

    reading = {**recipe.get("reading", {}), "codebook": codebook, "missing": "keep" if accepts_nan else "mean"}
    return {**recipe, "reading": reading, "complete": list(codebook)}
