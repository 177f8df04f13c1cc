"""Alignment of new data to the signature of an earlier model, by name, for a warm start or a resumed run.

A *recipe* is a dict that describes how a table's columns became features; :mod:`hansa.data.readers.inference_rows`
lists its keys.

The new data has already been encoded by a recipe of its own. To align it, that recipe is undone, which gives back the
table's numbers and categories, and the model's recipe is applied. In this module, ``earlier`` is the model's signature,
``source`` is the data's recipe and ``target`` is the model's.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, Final

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples, has_index_names
from hansa.core.study.embeddings import is_embedded_whole
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed
from hansa.data.raw import RawData
from hansa.data.readers.detection.categories import DeclaredCategories
from hansa.data.readers.encoding.columns import MISSING_CATEGORY, EncodedColumn
from hansa.data.readers.encoding.lazy_matrix import LazyMatrix
from hansa.data.readers.encoding.matrix import build_matrix
from hansa.data.readers.table_evidence import require_same_percentages
from hansa.data.signature.affine import Affine, ColumnCode, list_columns, list_features
from hansa.data.signature.signature import Signature
from hansa.errors import DataError

_MAX_LISTED: Final = 5
_MIN_STD: Final = 1e-12
"""A feature whose standard deviation is at most this counts as constant, and is not scaled."""
_BINARY_TOLERANCE: Final = 1e-5
"""How far undoing a standardization in float32 may move a 0 or a 1."""


def align(data: FederatedData, earlier: Signature, *, is_own: bool = False) -> FederatedData:
    """Return ``data`` with the feature order, categories, scales and class order of an earlier model.

    Columns, categories and classes are matched by name, ignoring case; if either side has no names, by position. The data may lack
    categories and classes of the model, and may add classes after them. Data that already matches is returned as it is.

    Args:
        data, earlier: the new data and the model's signature.
        is_own: whether the model's standardization is that of the data's only party, as on a node.

    Raises:
        DataError: the columns, categories or classes differ; the message names the differences.
    """
    was_whole = is_embedded_whole(earlier.recipe)
    if "embeddings" in earlier.recipe and "embeddings" in data.recipe and was_whole != is_embedded_whole(data.recipe):
        raise DataError(f"the model was trained with embed_whole = {str(was_whole).lower()}; set the same in the plan")
    if earlier.recipe and earlier.recipe.get("embeddings") != data.recipe.get("embeddings"):
        raise DataError("the model was trained with other [embeddings]; use the same columns and checkpoints")

    require_same_percentages(earlier.recipe, data.recipe)
    earlier.require_targets(data.origin.study.targets)
    earlier = _adopt_case(earlier, data)
    classes = _merge_classes(data.classes, [str(name) for name in earlier.classes])
    by_name = not (has_index_names(earlier.features) or has_index_names(data.features))
    same_features = not by_name or list(data.features) == earlier.features
    if same_features and classes == data.classes and not _has_other_recipe(data, earlier):
        return data

    packed = data.as_arrays()
    if not isinstance(packed, Packed):
        _require_model_order(data, earlier, classes, same_features=same_features)
        return data

    if not same_features or _has_other_recipe(packed, earlier):
        packed = _align_features(packed, earlier, by_name)
        _mark_standardization(packed, is_own)

    if classes != packed.classes:
        packed = _align_classes(packed, classes)
    return packed


def _require_model_order(
    data: FederatedData, earlier: Signature, classes: tuple[str, ...], *, same_features: bool
) -> None:
    """Check that data that is not held in memory, and so cannot be changed, is already in the model's order."""
    if not same_features:
        _require_same("features", data.features, earlier.features)  # other names have a better error than another order
        raise _cannot_reorder("features", earlier.features)
    if classes != data.classes:
        raise _cannot_reorder("classes", earlier.classes)


def _is_from_table(recipe: Mapping[str, Any]) -> bool:
    """Return whether a recipe describes data that was read from a table, rather than given as arrays."""
    return "reading" in recipe


def _is_standardized(recipe: Mapping[str, Any]) -> bool:
    """Return whether a recipe standardizes all rows with the same moments."""
    return "mean" in recipe


def _is_per_party(recipe: Mapping[str, Any]) -> bool:
    """Return whether a recipe standardizes each party's rows with that party's moments."""
    return "parties" in recipe


def _mark_standardization(aligned: Packed, is_own: bool) -> None:
    """Record in ``aligned`` whether its features now depend on statistics of the party's rows, which DP must know."""
    if _is_per_party(aligned.recipe) or (is_own and _is_standardized(aligned.recipe)):
        aligned.standardize = "party"
        aligned.mixed_by = "standardize=party"
    elif not _is_standardized(aligned.recipe):
        aligned.standardize = "none"


def _cannot_reorder(kind: str, model_names: Sequence[str]) -> DataError:
    return DataError(
        f"the order of its {kind} differs, and lazy or memory-mapped data cannot be reordered; the model has "
        f"{_list_names(model_names)}"
    )


def _adopt_case(earlier: Signature, data: FederatedData) -> Signature:
    """Return the signature with the data's spelling of the names that differ only in case."""
    earlier = structs.replace(earlier, classes=_respell(earlier.classes, data.classes))
    if not earlier.features:
        return earlier

    features = _respell(earlier.features, data.features)
    if not (earlier.recipe and data.recipe):
        return structs.replace(earlier, features=features)

    recipe = _respell_recipe(earlier.recipe, data.recipe)
    if _is_from_table(recipe):
        features = list_features(recipe)
    if "features" in recipe:
        recipe["features"] = features
    return structs.replace(earlier, features=features, recipe=recipe)


def _respell(model_names: Sequence[Any], data_names: Sequence[str]) -> list[str]:
    """Replace each of the model's names that the data lacks by a name of the data that differs only in case."""
    in_data = set(data_names)
    in_model = set(model_names)
    unmatched = {name.lower(): name for name in data_names if name not in in_model}

    # Popping ensures that each of the data's names is used once.
    return [name if name in in_data else unmatched.pop(str(name).lower(), name) for name in model_names]


def _respell_recipe(target: dict[str, Any], source: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the model's recipe with the data's spelling of its columns and categories."""
    new_names = dict(zip(target["columns"], _respell(target["columns"], source["columns"]), strict=True))
    source_categories = {column.name: column.categories for column in list_columns(source)}

    codebook = {}
    for column in list_columns(target):
        name = new_names[column.name]
        codebook[name] = column.code
        if column.categories:
            categories = _respell(column.categories, source_categories.get(name, ()))
            codebook[name] = {**column.code, "categories": categories}

    recipe: dict[str, Any] = target | {"columns": list(new_names.values())}
    if _is_from_table(recipe):
        recipe["reading"] = recipe["reading"] | {"codebook": codebook}
    return recipe


def _has_other_recipe(data: FederatedData, earlier: Signature) -> bool:
    """Return whether data with the model's number of features was preprocessed in another way."""
    if not (earlier.recipe and data.recipe) or len(data.features) != len(earlier.features):
        return False
    if has_index_names(data.features) != has_index_names(earlier.features):  # arrays may be preprocessed already
        return False
    return _summarize(data.recipe) != _summarize(earlier.recipe)


def _summarize(recipe: Mapping[str, Any]) -> list[Any]:
    """Return what a recipe does to values that are not missing, in a form that can be compared for equality."""
    affine = Affine.of(recipe)
    parties = recipe.get("parties", {})
    moments = {party: (scales["mean"], scales["deviation"]) for party, scales in parties.items()}
    categories = [column.categories for column in list_columns(recipe)]
    return [affine.mean.tolist(), affine.deviation.tolist(), moments, categories]


def _merge_classes(classes: tuple[str, ...], earlier: Sequence[str]) -> tuple[str, ...]:
    """Return the model's classes, followed by any further ones of the data."""
    if not classes or not earlier:
        return classes

    # If one side only numbers its classes, they are matched by position.
    is_renaming = len(classes) == len(earlier) and set(classes).isdisjoint(earlier)
    if is_renaming and (has_index_names(classes) or has_index_names(earlier)):
        return classes

    added = [name for name in classes if name not in earlier]
    lacks_model_classes = not set(earlier) <= set(classes)
    if added and lacks_model_classes:  # either alone is allowed, but together they suggest other classes altogether
        _require_same("classes", classes, earlier)

    return (*earlier, *added)


def _require_same(kind: str, names: Sequence[str], earlier: Sequence[str]) -> None:
    """Raise a :class:`DataError` that lists the names that only the data or only the model has, if there are any."""
    in_data = set(names)
    in_model = set(earlier)
    only_in_data = [name for name in names if name not in in_model]
    only_in_model = [name for name in earlier if name not in in_data]

    differences = []
    if only_in_data:
        differences.append(f"only the data has {_list_names(only_in_data)}")
    if only_in_model:
        differences.append(f"only the model has {_list_names(only_in_model)}")
    if differences:
        raise DataError(f"the {kind} differ: {', and '.join(differences)}")


def _list_names(names: Sequence[str]) -> str:
    listing = ", ".join(repr(name) for name in names[:_MAX_LISTED])
    if len(names) > _MAX_LISTED:
        listing += f" and {len(names) - _MAX_LISTED} more"
    return listing


def _align_features(data: Packed, earlier: Signature, by_name: bool) -> Packed:
    """Return the data with the model's features. They are encoded again if both recipes are known, or else reordered."""
    central = data.predefined_test
    test_x = None
    if central is not None and central.rows is None:  # otherwise the test set is among the rows of data.x
        test_x = central.x

    if not (data.recipe and earlier.recipe):
        return _reorder_features(data, test_x, earlier)

    # If only one side was read from a table, the user encoded the other, so only their features can be compared.
    if _is_from_table(data.recipe) != _is_from_table(earlier.recipe):
        _require_same("features", data.features, earlier.features)
    elif by_name:
        _require_same("columns", data.recipe["columns"], earlier.recipe["columns"])

    x, moments = _recode_rows(data, earlier)
    if test_x is not None:
        test_x = _recode_test_set(test_x, data.recipe, earlier.recipe).astype(x.dtype)

    recipe = _adopt_recipe(data.recipe, earlier.recipe, moments)
    return _adopt_names(data.with_features(x, test_x), data, earlier, recipe)


def _reorder_features(data: Packed, test_x: Array | None, earlier: Signature) -> Packed:
    """Return the data with the same features in the model's order. ``test_x`` is that of a separate test set."""
    _require_same("features", data.features, earlier.features)
    order = _find_positions(earlier.features, data.features)
    aligned = data.with_features(data.x[:, order], None if test_x is None else test_x[:, order])
    return _adopt_names(aligned, data, earlier, _reorder_recipe(data.recipe, earlier.features, order))


def _recode_rows(data: Packed, earlier: Signature) -> tuple[Array, dict[str, Any]]:
    """Return ``data.x`` under the model's recipe, and by party the moments that :func:`_recode_party` returns."""
    features: object = data.x
    if isinstance(features, LazyMatrix) and _differ_only_in_layout(data.recipe, earlier.recipe):
        return _recode_lazily(features, data.recipe, earlier.recipe).as_features(), {}

    x = np.zeros((len(data.x), len(earlier.features)), np.result_type(data.x.dtype, np.float32))
    moments: dict[str, Any] = {}
    if not _is_per_party(data.recipe) and not _is_per_party(earlier.recipe):
        x[:] = _recode(np.asarray(data.x), data.recipe, earlier.recipe)
        return x, moments

    for party, (start, end), train_size in zip(data.names, pairwise(data.offsets), data.train, strict=True):
        rows = data.rows[start:end]
        x[rows], moments[party] = _recode_party(data.x[rows], int(train_size), party, data.recipe, earlier.recipe)
    return x, moments


def _differ_only_in_layout(source: Mapping[str, Any], target: Mapping[str, Any]) -> bool:
    """Return whether two recipes read the same columns of a table, and scale none of them."""
    for recipe in (source, target):
        if not _is_from_table(recipe) or _is_per_party(recipe) or Affine.of(recipe).scales:
            return False
    return set(source["columns"]) == set(target["columns"])


def _recode_lazily(x: LazyMatrix, source: Mapping[str, Any], target: Mapping[str, Any]) -> LazyMatrix:
    """Do as :func:`_recode` does. Only each column's distinct values are converted, and the rows look theirs up."""
    sources = {column.name: (column, block) for column, block in zip(list_columns(source), x.blocks, strict=True)}
    adjusts = target["reading"].get("codebook_mismatch") == "adjust"

    blocks = []
    for new in list_columns(target):
        old, block = sources[new.name]
        if old.categories or new.categories:
            distinct = np.unique(block.values)
            old_features = build_matrix([replace(block, values=distinct)], np.float64)
            new_features = _recode_column(old_features, replace(old, start=0), new, adjusts)
            codes = decode_categories(new_features, new).astype(np.min_scalar_type(len(new.categories)))
            values = codes[np.searchsorted(distinct, block.values)]
            block = EncodedColumn(new.name, values, new.features, tuple(new.categories), one_hot=not new.is_ordinal)
        blocks.append(block)

    return LazyMatrix(blocks, x.dtype)


def _find_positions(wanted: Sequence[str], names: Sequence[str]) -> list[int]:
    """Return the index in ``names`` of each wanted name."""
    positions = {name: index for index, name in enumerate(names)}
    return [positions[name] for name in wanted]


def _adopt_names(aligned: Packed, data: Packed, earlier: Signature, recipe: Mapping[str, Any]) -> Packed:
    """Give ``aligned`` the model's feature names, its column digests and ``recipe``, and return it.

    The raw and unscaled features of ``data``, from which ``aligned`` was made, no longer apply and are dropped.
    """
    codes = dict(zip(data.recipe.get("columns", ()), data.codes, strict=False))
    if earlier.recipe:  # parties compare the encoding that they now have
        codes = dict(zip(earlier.recipe["columns"], earlier.codes, strict=False))

    aligned.features = tuple(earlier.features)
    aligned.recipe = recipe
    aligned.codes = tuple(codes.get(name, "") for name in recipe.get("columns", ())) if codes else ()

    inferred = data.origin.inferred_categories
    spans = {column.name: (column.start, column.start + column.width) for column in list_columns(recipe)}
    moved = tuple((name, *spans.get(name, (start, end))) for name, start, end in inferred)
    aligned.origin = replace(data.origin, raw=RawData(), unscaled=None, inferred_categories=moved)

    return aligned


def _reorder_recipe(recipe: Mapping[str, Any], features: Sequence[str], order: Sequence[int]) -> dict[str, Any]:
    """Return the data's own recipe for features in another order, if the model's recipe is unknown."""
    if not recipe:
        return {}

    # A recipe can only reorder whole columns, so the one-hot features of each must keep their order.
    position = {old: new for new, old in enumerate(order)}
    columns = sorted(list_columns(recipe), key=lambda column: position.get(column.start, 0))
    order_by_column = [column.start + offset for column in columns for offset in range(column.width)]
    if order_by_column != list(order):
        raise DataError("the order of a column's categories differs; list them in the model's order in a codebook")

    def reorder(entries: Mapping[str, Any]) -> dict[str, Any]:
        return {key: [entries[key][i] for i in order] for key in ("mean", "deviation", "fill") if key in entries}

    reordered = {**recipe, **reorder(recipe), "columns": [column.name for column in columns]}
    if _is_per_party(recipe):
        reordered["features"] = list(features)
        reordered["parties"] = {party: reorder(scales) for party, scales in recipe["parties"].items()}

    return reordered


def _recode(x: Array, source: Mapping[str, Any], target: Mapping[str, Any]) -> Array:
    """Convert features from one recipe to another, through the table's own numbers and categories."""
    old = Affine.of(source)
    new = Affine.of(target)

    values = x * old.deviation + old.mean
    columns = {column.name: column for column in list_columns(source)}
    targets = list(list_columns(target))
    if columns.keys() != {column.name for column in targets}:  # one side was encoded by the user
        values = values[:, _find_positions(list_features(target), list_features(source))]
    else:
        adjusts = target.get("reading", {}).get("codebook_mismatch") == "adjust"
        blocks = [_recode_column(values, columns[column.name], column, adjusts) for column in targets]
        values = np.concatenate(blocks, axis=1)

    recoded: Array = (values - new.mean) / new.deviation
    return recoded


def _recode_column(values: Array, source: ColumnCode, target: ColumnCode, adjusts: bool) -> Array:
    """Return one column's features in the target's encoding of its categories.

    ``values`` holds all of the source's unscaled features. The result has the shape (rows, ``target.width``). If the target
    ``adjusts``, a category that it lacks is encoded as zero, as by ``codebook_mismatch=adjust``.
    """
    block = values[:, source.start : source.start + source.width]
    name = source.name
    if source.categories and not target.categories:
        raise DataError(f"column {name!r} is categorical in the data, but numeric in the model")
    if not target.categories:
        return block

    if source.categories:
        categories = source.categories
        source_codes = decode_categories(block, source)
    elif np.isnan(block).all():  # a column without values has no type of its own
        categories = [MISSING_CATEGORY]
        source_codes = np.zeros(len(block), np.int64)
    else:
        categories = _name_truth_values(block, target)
        source_codes = np.rint(block[:, 0]).astype(np.int64)

    code_by_category = {category: code for code, category in enumerate(target.categories)}
    occurring = [categories[code] for code in np.unique(source_codes) if code < len(categories)]
    unknown = [category for category in occurring if category not in code_by_category]
    if unknown and not adjusts:
        raise DataError(f"the categories of column {name!r} differ: only the data has {_list_names(unknown)}")
    if unknown:
        warnings.warn(f"the model lacks {_list_names(unknown)} of column {name!r}; it is encoded as zero", stacklevel=2)

    # No indicator has the code `num_categories`. The last entry is for the rows that have no category in the source.
    num_categories = len(code_by_category)
    unlisted = 0 if target.is_ordinal else num_categories
    recode = np.array([*(code_by_category.get(category, unlisted) for category in categories), unlisted])
    target_codes: Array = recode[source_codes, None]
    if target.is_ordinal:
        return target_codes

    num_dropped = num_categories - target.width  # 1 with drop_first, and otherwise 0
    one_hot: Array = target_codes == np.arange(num_dropped, num_categories)
    return one_hot


def _name_truth_values(block: Array, target: ColumnCode) -> list[str]:
    """Return the target's categories for 0 and 1, if a numeric column holds nothing else and they are truth values."""
    declared = DeclaredCategories(target.categories)
    for_zero = declared.match("false")
    for_one = declared.match("true")
    if for_zero is None or for_one is None or not is_binary(block):
        raise DataError(f"column {target.name!r} is numeric in the data, but categorical in the model")
    return [for_zero, for_one]


def is_binary(values: Array) -> bool:
    """Return whether unscaled values are all 0 or 1."""
    return bool((np.minimum(np.abs(values), np.abs(values - 1)) < _BINARY_TOLERANCE).all())


def decode_categories(block: Array, column: ColumnCode) -> Array:
    """Return each row's index in ``column.categories``, given the column's ordinal or one-hot features.

    A row whose category a codebook did not list has no indicator, and gets the index ``len(column.categories)``.
    """
    codes: Array
    if column.is_ordinal:
        codes = np.rint(block[:, 0]).astype(np.int64)
        return codes

    # With drop_first, the first category has no feature, and a row of zeros stands for it.
    indicators = np.rint(block).astype(np.int64)
    num_dropped = len(column.categories) - column.width
    codes = indicators @ np.arange(num_dropped, len(column.categories))
    if not num_dropped:
        codes[~indicators.any(axis=1)] = len(column.categories)
    return codes


def _recode_party(
    x: Array, train_size: int, party: str, source: Mapping[str, Any], target: Mapping[str, Any]
) -> tuple[Array, dict[str, Any]]:
    """Convert one party's rows; return them, and the party's moments if the model is standardized per party."""
    if _is_per_party(source) and party not in source["parties"]:
        raise DataError("it has too many sites with standardize=party to be encoded again; use a codebook")

    # The party's own moments take the place of the recipe's global ones.
    party_moments = source.get("parties", {}).get(party, {})
    source = {**source, **party_moments}
    recoded = _recode(x, source, target)
    if not _is_per_party(target):
        return recoded, {}

    # A recipe with moments per party has no global ones, so the rows are not standardized yet.
    scales = target["parties"].get(party)
    if scales is None:  # a party that is new to the model standardizes with its own moments
        std = recoded[:train_size].std(axis=0)
        scales = {
            "mean": recoded[:train_size].mean(axis=0).tolist(),
            "deviation": np.where(std > _MIN_STD, std, 1.0).tolist(),
        }

    scales = {**scales, "fill": recoded.mean(axis=0).tolist()}
    return (recoded - np.array(scales["mean"])) / np.array(scales["deviation"]), scales


def _recode_test_set(x: Array, source: Mapping[str, Any], target: Mapping[str, Any]) -> Array:
    """Convert the features of a predefined test set, which belongs to no party."""
    if not _is_per_party(source) and not _is_per_party(target):
        return _recode(x, source, target)

    # Under standardize=party, the test set keeps the parties' pooled moments, so it can only be reordered.
    if _is_per_party(source) and _is_per_party(target):
        source_features = list_features(source)
        target_features = list_features(target)
        if sorted(source_features) == sorted(target_features):
            return x[:, _find_positions(target_features, source_features)]

    raise DataError("a predefined test set cannot be encoded again under standardize=party; use the model's options")


def _adopt_recipe(source: Mapping[str, Any], target: Mapping[str, Any], moments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the model's recipe, with the file format and the imputation of the data that now trains it."""
    encoding_keys = ("columns", "scale", "mean", "deviation", "features")
    recipe = {key: value for key, value in source.items() if key not in (*encoding_keys, "parties")}
    recipe |= {key: target[key] for key in encoding_keys if key in target}
    if _is_per_party(target):
        recipe["parties"] = {**target["parties"], **moments}

    if not _is_from_table(target):
        recipe.pop("reading", None)
        return recipe
    if not _is_from_table(source):
        recipe["reading"] = target["reading"]
        return recipe

    source_codebook = source["reading"].get("codebook", {})
    fills = {name: {"fill": code["fill"]} for name, code in source_codebook.items() if "fill" in code}

    # A fill that was computed from the new rows is no longer a declared one.
    refitted = fills.keys() - set(source.get("declared_fills", ()))
    declared = {*source.get("declared_fills", ()), *target.get("declared_fills", ())} - refitted
    if declared:
        recipe["declared_fills"] = sorted(declared)

    recipe["reading"] = _adopt_reading(source["reading"], target["reading"], fills)
    return recipe


def _adopt_reading(source: Mapping[str, Any], target: Mapping[str, Any], fills: Mapping[str, Any]) -> dict[str, Any]:
    """Return the data's parsing options with the model's encoding of categories.

    The codebook is the model's, except for ``fills``, the data's fill values by column.
    """
    category_options = ("categories", "drop_first", "codebook_mismatch")
    reading = {key: value for key, value in source.items() if key not in category_options}
    reading |= {key: target[key] for key in category_options if key in target}
    reading["codebook"] = {name: {**code, **fills.get(name, {})} for name, code in target.get("codebook", {}).items()}
    return reading


def _align_classes(data: Packed, classes: tuple[str, ...]) -> Packed:
    """Return the data with its labels numbered by ``classes``."""
    relabel = np.array([classes.index(name) for name in data.classes], np.int64)
    x = data.x
    y = relabel[data.y]
    weights = data.weights
    persons = data.origin.persons
    central = data.predefined_test

    if y.max(initial=0) < len(classes) - 1:
        # A learner counts the classes in the shared arrays, so they get a row of the last class that no party holds.
        x = np.concatenate([x, x[:1]])
        y = np.concatenate([y, np.full_like(y[:1], len(classes) - 1)])
        weights = None if weights is None else np.append(weights, 0.0)
        persons = None if persons is None else np.append(persons, persons[:1])

    if central is not None and central.rows is not None:
        central = Examples(x, y, central.rows, weights=weights)
    elif central is not None:
        central = Examples(central.x, relabel[central.y], weights=central.weights)

    origin = replace(data.origin, raw=RawData(), unscaled=None, persons=persons)
    return data.with_changes(x=x, y=y, classes=classes, central=central, weights=weights, origin=origin)
