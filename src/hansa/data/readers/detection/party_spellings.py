"""Reconciliation of datasets that parties loaded from differently spelled tables.

One party may write ``AGE`` and ``Female`` where another writes ``age`` and ``female``. If their encodings are otherwise
equal, one table serves as the reference, and the others take over its names. No feature value changes.

``Dataset.codes`` maps each column, in order, to a string that identifies its encoding, and ``Dataset.mappings`` maps each
categorical column to its categories.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from hansa.data.dataset import Dataset
from hansa.data.readers.detection.categories import align_vocabularies, fold


def align_spellings(parties: Mapping[str, Any]) -> dict[str, Any]:
    """Give all tables one spelling of their columns, categories and classes, where only the spelling differs."""
    tables = {name: value for name, value in parties.items() if isinstance(value, Dataset) and value.codes}
    if not tables:
        return dict(parties)

    # The reference is the first table whose header is not in capitals, or else the first table.
    reference = min(tables.values(), key=_has_uppercase_header)
    common_labels = align_vocabularies([dataset.classes for dataset in tables.values()])

    for name, dataset in tables.items():
        aligned = dataset
        if _differs_in_spelling(dataset, reference):
            aligned = _respell(dataset, reference)

        classes = tuple(common_labels[label] for label in dataset.classes)
        if classes != dataset.classes:
            aligned = replace(aligned, classes=classes)
        tables[name] = aligned

    return {**parties, **tables}


def _has_uppercase_header(dataset: Dataset) -> bool:
    return "".join(dataset.codes).isupper()


def _differs_in_spelling(dataset: Dataset, reference: Dataset) -> bool:
    """Return whether a table is encoded like the reference, but spells its columns or categories differently."""
    if dataset.features == reference.features and dataset.codes == reference.codes:
        return False
    if [fold(column) for column in dataset.codes] != [fold(column) for column in reference.codes]:
        return False
    if dataset.x.shape[1:] != reference.x.shape[1:]:
        return False

    for column, reference_column in zip(dataset.codes, reference.codes, strict=True):
        categories = dataset.mappings.get(column, ())
        encoding = dataset.codes[column]
        reference_encoding = reference.codes[reference_column]
        if categories:
            encoding = _strip_categories(encoding)
            reference_encoding = _strip_categories(reference_encoding)

        if encoding != reference_encoding:
            return False
        if not _are_same_categories(categories, reference.mappings.get(reference_column, ())):
            return False

    return True


def _strip_categories(code: str) -> str:
    """Return the options of a categorical column's code, which is a JSON list of those and then of the categories.

    >>> _strip_categories('["ordinal", false, ["female", "male"]]')
    '["ordinal", false'
    """
    options, _, _ = code.partition(", [")
    return options


def _are_same_categories(first: Sequence[str], second: Sequence[str]) -> bool:
    labels = align_vocabularies([first, second])
    return [labels[text] for text in first] == [labels[text] for text in second]


def _respell(dataset: Dataset, reference: Dataset) -> Dataset:
    """Return a table with the reference's spelling of its columns and categories, in its recipe too."""
    names = dict(zip(dataset.codes, reference.codes, strict=True))

    recipe = dict(dataset.recipe)
    if "reading" in recipe and "reading" in reference.recipe:
        recipe["columns"] = list(names.values())
        recipe["reading"] = _respell_reading(recipe["reading"], names, reference)

    if "detected" in recipe:
        detected = {}
        for file, entry in recipe["detected"].items():
            formats = {names.get(column, column): spec for column, spec in entry.get("columns", {}).items()}
            detected[file] = {**entry, "columns": formats}
        recipe["detected"] = detected

    inferred = tuple((names[column], start, end) for column, start, end in dataset.inferred_categories)
    return replace(
        dataset,
        features=reference.features,
        codes=reference.codes,
        mappings=reference.mappings,
        recipe=recipe,
        inferred_categories=inferred,
    )


def _respell_reading(reading: Mapping[str, Any], names: Mapping[str, str], reference: Dataset) -> dict[str, Any]:
    """Return a recipe's reader options with new column ``names``, and with the reference's categories."""
    codebook = {}
    for column, code in reading.get("codebook", {}).items():
        categories = reference.mappings.get(names[column])
        codebook[names[column]] = {**code, "categories": list(categories)} if categories else code

    respelled = {**reading, "codebook": codebook}
    if "encode" in reading:
        respelled["encode"] = [names.get(column, column) for column in reading["encode"]]
    return respelled
