"""A site's rows as a finished model reads them, for a plan that only scores that model.

The site first prepares its table as for training, which yields the cohort, the labels and the split. Its own features are
then discarded, because their levels, fill values and scales come from its own rows. The model's preprocessor encodes the
same columns again, with the code that ``hansa predict`` uses.

The preprocessor is the submitter's. It therefore computes no variable and reaches only the plan's features, both of which
the owner reviews as the plan's definitions.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec
import numpy as np

from hansa.core.examples import RowProblems
from hansa.core.study import add_variables, find_exclusions
from hansa.core.study.embeddings import find_embedded_column
from hansa.core.table import IN_COHORT, Table
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed
from hansa.data.readers import inference_rows
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.derived.cells import to_cells
from hansa.data.readers.detection.categories import DeclaredCategories
from hansa.data.readers.detection.record import get_units
from hansa.data.readers.encoding.recipe import parse_new_rows
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_evidence import require_same_percentages
from hansa.data.signature.affine import list_columns
from hansa.data.signature.signature import Signature
from hansa.errors import DataError, join_names

_NAME: Final = "the labelled cohort"
_MAX_SUBGROUP_VALUES: Final = 60


class _Encoded(NamedTuple):
    """All labelled rows as one model reads them, and the masks of those that it can read, of its classes, and with new values."""

    data: Packed
    is_readable: Array
    has_known_class: Array
    has_unknown_value: Array


def encode_for_models(data: FederatedData, signatures: Sequence[str]) -> tuple[list[Packed], RowProblems]:
    """Return the data with each model's features and classes, and what did not fit, given the signatures as JSON.

    Each result has the rows that all the models can score, on their side of the split.

    Raises:
        DataError: the data is no table, lacks one of a model's columns, holds no value of one that the model knows, or has
            no row that the models can score.
    """
    table, labelled = _read_tables(data)
    assert isinstance(data, Packed)
    cohort_size = int(np.count_nonzero(find_exclusions(data.origin.study.cohort, table) == IN_COHORT))

    encodings = [_encode(labelled, data, signature) for signature in signatures]
    is_readable = np.all([encoding.is_readable for encoding in encodings], axis=0)
    has_known_class = np.all([encoding.has_known_class for encoding in encodings], axis=0)
    has_unknown_value = np.any([encoding.has_unknown_value for encoding in encodings], axis=0)

    is_scored = is_readable & has_known_class
    if not is_scored.any():
        raise DataError("every row has an empty cell that the model cannot fill; fill them in")

    problems = RowProblems(
        incomplete=cohort_size - int(is_readable.sum()),
        unknown_class=int((is_readable & ~has_known_class).sum()),
        unknown_value=int((is_scored & has_unknown_value).sum()),
    )
    return [_keep_rows(encoding.data, is_scored) for encoding in encodings], problems


def read_subgroup_values(data: FederatedData, column: str) -> Array:
    """Return the text of a column or a variable in each row of ``data.x``; it is empty for a missing value.

    Raises:
        DataError: the table lacks the column, or it has too many values.
    """
    _, labelled = _read_tables(data)
    cells = labelled[labelled.resolve(column)]
    values = np.array([str(cell).strip() for cell in to_cells(cells)])
    if len(np.unique(values)) > _MAX_SUBGROUP_VALUES:
        raise DataError(
            f"{column!r} has more than {_MAX_SUBGROUP_VALUES} values, which are too many for subgroups; name a column"
            ' that groups them, or a condition such as "age >= 65"'
        )
    return values


def _read_tables(data: FederatedData) -> tuple[Table, Table]:
    """Return the site's table with the plan's variables, and the rows of it that ``data.x`` holds."""
    raw = data.origin.raw
    if not isinstance(data, Packed) or raw.table is None:
        raise DataError("a model is evaluated on a table, and these data are none; bind a table with its columns")

    table = add_variables(data.origin.study.variables, raw.table.hide_auxiliary())
    return table, table if raw.kept is None else table.take(raw.kept)


def _encode(labelled: Table, data: Packed, signature_json: str) -> _Encoded:
    try:
        signature = msgspec.json.decode(signature_json, type=Signature)
    except (msgspec.DecodeError, RecursionError) as error:
        raise DataError(f"the signature of the plan's model is damaged: {error}") from None

    x, is_readable, has_unknown_value = _encode_features(labelled, data, signature)
    classes = tuple(map(str, signature.classes))
    signature.require_targets(data.origin.study.targets)
    y, has_known_class = _encode_targets(data, classes)

    # The sites have nothing to agree on, so the recipe has no columns that they would name to the hub.
    encoded = data.with_changes(
        x=x,
        y=y,
        classes=classes,
        features=tuple(signature.features),
        codes=(),
        recipe={},
        central=None,
        origin=replace(data.origin, raw=replace(data.origin.raw, float64=None, targets=None), options=()),
    )
    return _Encoded(encoded, is_readable, has_known_class, has_unknown_value)


def _encode_features(table: Table, data: Packed, signature: Signature) -> tuple[Array, Array, Array]:
    """Return the model's features of all rows, the mask of those that it can read, and of those with an unknown value."""
    recipe = signature.recipe
    own_recipe = data.recipe
    embedded = own_recipe.get("embeddings", {})
    if recipe.get("embeddings", {}) != embedded:
        raise DataError("the model was trained with other [embeddings] than the plan has")

    require_same_percentages(recipe, own_recipe)

    own_names = {name: table.resolve(name) for name in recipe["columns"]}
    unlisted = [repr(name) for name, own in own_names.items() if own not in own_recipe["columns"]]
    if unlisted:
        raise DataError(f"the model reads {join_names(unlisted)}, which the plan's features or this table lack")

    # A backbone's features depend on no other row, so the site's own are the model's.
    columns: dict[str, Sequence[str]] = {}
    starts = {column.name: column.start for column in list_columns(own_recipe)}
    for name, own in own_names.items():
        if find_embedded_column(name, embedded):
            columns[name] = NumberCells(np.asarray(data.x[:, starts[name]], np.float64))
        else:
            columns[name] = to_cells(table[own])

    own_units = get_units(own_recipe)
    cells = RawTable(
        columns=columns,
        origins=RowOrigins.of(f"{_NAME}, row", range(1, len(table) + 1)),
        files=(_NAME,),
        layouts=[FileLayout(units={name: own_units[own] for name, own in own_names.items() if own in own_units})],
    )

    options = inference_rows.ignore_separators(inference_rows.get_inference_options(recipe))
    parsed = parse_new_rows(cells, options, recipe["columns"], _NAME)
    inference_rows.require_known_columns(parsed, recipe)

    rows = parsed.find_usable_rows()
    features = parsed.encode(rows, standardized="mean" in recipe)
    features = inference_rows.standardize(features, recipe, float64=signature.dtype != "float32")

    x = np.zeros((len(table), features.shape[1]), features.dtype)
    x[rows] = features
    is_readable = np.zeros(len(table), bool)
    is_readable[rows] = True

    complete = recipe.get("complete", ())
    has_unknown_value = np.zeros(len(table), bool)
    for mask in parsed.find_unknown(rows, complete).values():
        has_unknown_value[rows] |= mask
    if has_unknown_value.any():
        warnings.warn(parsed.describe_unknown(rows, complete, embedded), stacklevel=2)

    return x, is_readable, has_unknown_value


def _encode_targets(data: Packed, classes: tuple[str, ...]) -> tuple[Array, Array]:
    """Return the targets as numbers or as indices of the model's ``classes``, and the mask of the rows that have one."""
    # Whether integers are read as classes depends on how many different ones a site has, so either may be needed.
    y = data.origin.raw.unround_targets(data.y)
    names = data.classes
    if not classes:
        try:
            return np.array(names, np.float64)[y] if names else y, np.ones(len(y), bool)
        except ValueError:
            raise DataError("the model predicts a number, but the target holds text; correct it") from None

    if not names:
        values, y = np.unique(y, return_inverse=True)
        names = tuple(np.format_float_positional(value, trim="-") for value in values)

    matches = list(map(DeclaredCategories(classes).match, names))
    labels = np.array([-1 if match is None else classes.index(match) for match in matches], np.int64)[y]
    is_known = labels >= 0
    if not is_known.all():
        unknown = join_names([repr(names[index]) for index in np.unique(y[~is_known])])
        finding = f"the target holds {unknown}, but the model's classes are {join_names(map(repr, classes))}"

        # With 1 and 2 in place of 0 and 1, the class that matches means the opposite.
        if not set(classes) <= set(matches):
            raise DataError(f"{finding}; recode the target, or remove those rows")
        warnings.warn(f"{finding}; left out {np.count_nonzero(~is_known):,} of {len(y):,} rows", stacklevel=2)

    return np.maximum(labels, 0), is_known


def _keep_rows(data: Packed, mask: Array) -> Packed:
    """Return the data in which the parties hold only some rows of ``data.x``."""
    is_kept = mask[data.rows]
    kept_before = np.concatenate([[0], np.cumsum(is_kept)])

    starts = data.offsets[:-1]
    n_train = kept_before[starts + data.train] - kept_before[starts]
    return data.with_changes(rows=data.rows[is_kept], offsets=kept_before[data.offsets], train=n_train)
