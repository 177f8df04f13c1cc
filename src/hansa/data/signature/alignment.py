"""Alignment of new data to the signature of an earlier model, by name, for a warm start or a resumed run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, Final

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples, has_index_names
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed
from hansa.data.raw import RawData
from hansa.data.signature.affine import Affine, ColumnCode, list_columns
from hansa.data.signature.signature import Signature
from hansa.errors import DataError

_MAX_LISTED: Final = 5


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
    earlier = _adopt_case(earlier, data)
    classes = _merge_classes(data.classes, [str(name) for name in earlier.classes])
    by_name = not (has_index_names(earlier.features) or has_index_names(data.features))
    same_features = not by_name or list(data.features) == earlier.features
    if same_features and classes == data.classes and not _has_other_recipe(data, earlier):
        return data

    packed = data.as_arrays()
    if not isinstance(packed, Packed):
        if not same_features:
            _require_same("features", data.features, earlier.features)
        if same_features and classes == data.classes:
            return data
        raise DataError(
            f"the order of its {'classes' if same_features else 'features'} differs, and lazy or memory-mapped data cannot"
            f" be reordered; the model has {_list_names(earlier.classes if same_features else earlier.features)}"
        )

    if not same_features or _has_other_recipe(packed, earlier):
        packed = _align_features(packed, earlier, by_name)
        if "parties" in packed.recipe or (is_own and "mean" in packed.recipe):  # DP must know that it depends on rows
            packed.standardize = "party"
            packed.mixed_by = "standardize=party"
        elif "mean" not in packed.recipe:
            packed.standardize = "none"

    return packed if classes == packed.classes else _align_classes(packed, classes)


def _adopt_case(earlier: Signature, data: FederatedData) -> Signature:
    """Return the signature with the data's spelling of the names that differ only in case."""

    def respell(names: Sequence[Any], current: Sequence[str]) -> list[str]:
        exact = set(current)
        former = set(names)
        by_lower = {name.lower(): name for name in current if name not in former}
        return [name if name in exact else by_lower.pop(str(name).lower(), name) for name in names]

    earlier = structs.replace(earlier, classes=respell(earlier.classes, data.classes))
    if not earlier.features:
        return earlier

    features = respell(earlier.features, data.features)
    recipe = earlier.recipe
    if recipe and data.recipe:
        names = dict(zip(recipe["columns"], respell(recipe["columns"], data.recipe["columns"]), strict=True))
        categories = {column.name: column.categories for column in list_columns(data.recipe)}
        codebook = {
            names[column.name]: {
                **column.code,
                "categories": respell(column.categories, categories.get(names[column.name], ())),
            }
            if column.categories
            else column.code
            for column in list_columns(recipe)
        }
        recipe = recipe | {"columns": list(names.values())}
        if "reading" in recipe:
            recipe["reading"] = recipe["reading"] | {"codebook": codebook}
            features = _list_features(recipe)

        if "features" in recipe:
            recipe["features"] = features

    return structs.replace(earlier, features=features, recipe=recipe)


def _has_other_recipe(data: FederatedData, earlier: Signature) -> bool:
    if not (earlier.recipe and data.recipe) or len(data.features) != len(earlier.features):
        return False
    if has_index_names(data.features) != has_index_names(earlier.features):  # arrays may be preprocessed already
        return False
    return _summarize(data.recipe) != _summarize(earlier.recipe)


def _summarize(recipe: Mapping[str, Any]) -> list[Any]:
    """Return what a recipe does to values that are not missing."""
    affine = Affine.of(recipe)
    parties = recipe.get("parties", {})
    moments = {party: (scales["mean"], scales["deviation"]) for party, scales in parties.items()}
    return [affine.mean.tolist(), affine.deviation.tolist(), moments, [c.categories for c in list_columns(recipe)]]


def _merge_classes(classes: tuple[str, ...], earlier: Sequence[str]) -> tuple[str, ...]:
    """Return the model's classes, followed by any further ones of the data."""
    if not classes or not earlier:
        return classes
    if (
        len(classes) == len(earlier)
        and not set(classes) & set(earlier)
        and any(map(has_index_names, (classes, earlier)))
    ):
        return classes

    added = [name for name in classes if name not in earlier]
    if added and not set(earlier) <= set(classes):
        _require_same("classes", classes, earlier)

    return (*earlier, *added)


def _require_same(kind: str, names: Sequence[str], earlier: Sequence[str]) -> None:
    current = set(names)
    former = set(earlier)
    differences = [
        f"only the {side} has {_list_names(odd)}"
        for side, odd in (
            ("data", [n for n in names if n not in former]),
            ("model", [n for n in earlier if n not in current]),
        )
        if odd
    ]
    if differences:
        raise DataError(f"the {kind} differ: {', and '.join(differences)}")


def _list_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(repr(name) for name in names[:_MAX_LISTED]) + more


def _align_features(data: Packed, earlier: Signature, by_name: bool) -> Packed:
    central = data.predefined_test
    test_x = None if central is None or central.rows is not None else central.x
    if not (data.recipe and earlier.recipe and ("reading" in data.recipe) == ("reading" in earlier.recipe)):
        _require_same("features", data.features, earlier.features)
        positions = {name: index for index, name in enumerate(data.features)}
        order = [positions[name] for name in earlier.features]
        if not (data.recipe and earlier.recipe):
            aligned = data.with_features(data.x[:, order], None if test_x is None else test_x[:, order])
            return _relabel(aligned, data, earlier, _reorder_recipe(data.recipe, earlier.features, order))
    elif by_name:
        _require_same("columns", data.recipe["columns"], earlier.recipe["columns"])

    x = np.zeros((len(data.x), len(earlier.features)), np.result_type(data.x.dtype, np.float32))
    moments: dict[str, Any] = {}
    if "parties" not in data.recipe and "parties" not in earlier.recipe:
        x[:] = _recode(data.x, data.recipe, earlier.recipe)
    else:
        for name, (start, end), count in zip(data.names, pairwise(data.offsets), data.train, strict=True):
            rows = data.rows[start:end]
            x[rows], moments[name] = _recode_party(data.x[rows], int(count), name, data.recipe, earlier.recipe)

    if test_x is not None:
        test_x = _recode_test_set(test_x, data.recipe, earlier.recipe).astype(x.dtype)

    recipe = _adopt_recipe(data.recipe, earlier.recipe, moments)
    return _relabel(data.with_features(x, test_x), data, earlier, recipe)


def _relabel(aligned: Packed, data: Packed, earlier: Signature, recipe: Mapping[str, Any]) -> Packed:
    """Give aligned features the model's names. What describes the source's own features no longer applies."""
    codes = dict(zip(data.recipe.get("columns", ()), data.codes, strict=False))
    if earlier.recipe:  # parties compare the encoding that they now have
        codes = dict(zip(earlier.recipe["columns"], earlier.codes, strict=False))

    aligned.features = tuple(earlier.features)
    aligned.recipe = recipe
    aligned.codes = tuple(codes.get(name, "") for name in recipe.get("columns", ())) if codes else ()
    aligned.origin = replace(data.origin, raw=RawData(), unscaled=None)

    return aligned


def _reorder_recipe(recipe: Mapping[str, Any], features: Sequence[str], order: Sequence[int]) -> dict[str, Any]:
    """Return the data's own recipe for features in another order, if the model's recipe is unknown."""
    if not recipe:
        return {}

    position = {old: new for new, old in enumerate(order)}
    columns = sorted(list_columns(recipe), key=lambda column: position.get(column.start, 0))
    if [column.start + i for column in columns for i in range(column.width)] != list(order):
        raise DataError("the order of a column's categories differs; list them in the model's order in a codebook")

    def reorder(entries: Mapping[str, Any]) -> dict[str, Any]:
        return {key: [entries[key][i] for i in order] for key in ("mean", "deviation", "fill") if key in entries}

    reordered = {**recipe, **reorder(recipe), "columns": [column.name for column in columns]}
    if "parties" in recipe:
        reordered |= {"features": list(features), "parties": {n: reorder(s) for n, s in recipe["parties"].items()}}

    return reordered


def _recode(x: Array, source: Mapping[str, Any], target: Mapping[str, Any]) -> Array:
    """Convert features from one recipe to another, through the table's own numbers and categories."""
    old = Affine.of(source)
    new = Affine.of(target)

    values = x * old.deviation + old.mean
    columns = {column.name: column for column in list_columns(source)}
    targets = list(list_columns(target))
    if columns.keys() != {column.name for column in targets}:  # one side was encoded by the user
        positions = {name: index for index, name in enumerate(_list_features(source))}
        values = values[:, [positions[name] for name in _list_features(target)]]
    else:
        values = np.concatenate([_recode_column(values, columns[column.name], column) for column in targets], axis=1)

    recoded: Array = (values - new.mean) / new.deviation
    return recoded


def _list_features(recipe: Mapping[str, Any]) -> list[str]:
    return [name for column in list_columns(recipe) for name in column.features]


def _recode_column(values: Array, source: ColumnCode, target: ColumnCode) -> Array:
    block = values[:, source.start : source.start + source.width]
    name = source.name
    if bool(source.categories) != bool(target.categories):
        kinds = ("categorical", "numeric") if source.categories else ("numeric", "categorical")
        raise DataError(f"column {name!r} is {kinds[0]} in the data, but {kinds[1]} in the model")

    if not source.categories:
        return block

    if source.is_ordinal:
        codes = np.rint(block[:, 0]).astype(np.int64)
    else:  # with drop_first, a row of zeros is the first category
        dropped = len(source.categories) - source.width
        codes = np.rint(block).astype(np.int64) @ np.arange(dropped, len(source.categories))

    index = {category: code for code, category in enumerate(target.categories)}
    unknown = [source.categories[code] for code in np.unique(codes) if source.categories[code] not in index]
    if unknown:
        raise DataError(f"the categories of column {name!r} differ: only the data has {_list_names(unknown)}")

    codes = np.array([index.get(category, 0) for category in source.categories])[codes, None]
    if target.is_ordinal:
        return codes
    return codes == np.arange(len(index) - target.width, len(index))


def _recode_party(
    x: Array, train: int, party: str, source: Mapping[str, Any], target: Mapping[str, Any]
) -> tuple[Array, dict[str, Any]]:
    """Convert one party's rows; return them, and the party's moments if the model is standardized per party."""
    if "parties" in source and party not in source["parties"]:
        raise DataError("it has too many parties with standardize=party to be encoded again; use a codebook")

    source = {**source, **source.get("parties", {}).get(party, {})}
    if "parties" not in target:
        return _recode(x, source, target), {}

    unscaled = _recode(x, source, target)
    scales = target["parties"].get(party)
    if scales is None:  # a party that is new to the model standardizes with its own moments
        std = unscaled[:train].std(axis=0)
        scales = {"mean": unscaled[:train].mean(axis=0).tolist(), "deviation": np.where(std > 1e-12, std, 1.0).tolist()}

    scales = {**scales, "fill": unscaled.mean(axis=0).tolist()}
    return (unscaled - np.array(scales["mean"])) / np.array(scales["deviation"]), scales


def _recode_test_set(x: Array, source: Mapping[str, Any], target: Mapping[str, Any]) -> Array:
    if "parties" not in source and "parties" not in target:
        return _recode(x, source, target)

    if "parties" in source and "parties" in target and sorted(_list_features(source)) == sorted(_list_features(target)):
        positions = {name: index for index, name in enumerate(_list_features(source))}
        return x[:, [positions[name] for name in _list_features(target)]]  # it keeps the parties' pooled moments
    raise DataError("a predefined test set cannot be encoded again under standardize=party; use the model's options")


def _adopt_recipe(source: Mapping[str, Any], target: Mapping[str, Any], moments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the model's recipe, with the file format and the imputation of the data that now trains it."""
    encoding = ("columns", "scale", "mean", "deviation", "features")
    recipe = {key: value for key, value in source.items() if key not in (*encoding, "parties")}
    recipe |= {key: target[key] for key in encoding if key in target}
    if "parties" in target:
        recipe["parties"] = {**target["parties"], **moments}

    if "reading" not in target or "reading" not in source:
        recipe.pop("reading", None)
        return recipe | ({"reading": target["reading"]} if "reading" in target else {})

    old = source["reading"]
    new = target["reading"]
    fills = {name: {"fill": code["fill"]} for name, code in old.get("codebook", {}).items() if "fill" in code}
    codebook = {name: {**code, **fills.get(name, {})} for name, code in new.get("codebook", {}).items()}
    refitted = fills.keys() - set(source.get("declared_fills", ()))
    declared = {*source.get("declared_fills", ()), *target.get("declared_fills", ())} - refitted
    recipe |= {"declared_fills": sorted(declared)} if declared else {}
    reading = {key: value for key, value in old.items() if key not in ("categories", "drop_first")}
    reading |= {key: new[key] for key in ("categories", "drop_first") if key in new}

    return recipe | {"reading": reading | {"codebook": codebook}}


def _align_classes(data: Packed, classes: tuple[str, ...]) -> Packed:
    labels = np.array([classes.index(name) for name in data.classes], np.int64)
    x = data.x
    y = labels[data.y]
    weights = data.weights
    central = data.predefined_test

    if y.max(initial=0) < len(classes) - 1:
        # A learner counts the classes in the shared arrays, so they get a row of the last class that no party holds.
        x = np.concatenate([x, x[:1]])
        y = np.concatenate([y, np.full_like(y[:1], len(classes) - 1)])
        weights = None if weights is None else np.append(weights, 0.0)

    if central is not None and central.rows is not None:
        central = Examples(x, y, central.rows, weights=weights)
    elif central is not None:
        central = Examples(central.x, labels[central.y], weights=central.weights)

    return Packed(
        x,
        y,
        data.rows,
        data.offsets,
        data.train,
        names=data.names,
        classes=classes,
        features=data.features,
        codes=data.codes,
        standardize=data.standardize,
        mixed_by=data.mixed_by,
        central=central,
        recipe=data.recipe,
        weights=weights,
        origin=replace(data.origin, raw=RawData(), unscaled=None),
    )
