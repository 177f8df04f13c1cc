"""Reconciliation of datasets that parties loaded from differently spelled tables."""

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

    reference = min(tables.values(), key=lambda dataset: "".join(dataset.codes).isupper())
    classes = align_vocabularies([dataset.classes for dataset in tables.values()])
    for name, dataset in tables.items():
        respelled = _respell(dataset, reference) if _differs_in_spelling(dataset, reference) else dataset
        labels = tuple(classes[label] for label in dataset.classes)
        tables[name] = respelled if labels == dataset.classes else replace(respelled, classes=labels)

    return {**parties, **tables}


def _differs_in_spelling(dataset: Dataset, reference: Dataset) -> bool:
    if dataset.features == reference.features and dataset.codes == reference.codes:
        return False
    if (
        list(map(fold, dataset.codes)) != list(map(fold, reference.codes))
        or dataset.x.shape[1:] != reference.x.shape[1:]
    ):
        return False

    for (column, code), (other, other_code) in zip(dataset.codes.items(), reference.codes.items(), strict=True):
        categories = dataset.mappings.get(column, ())
        other_categories = reference.mappings.get(other, ())
        # A categorical code is a JSON list of the encoding's options and then the categories.
        options, other_options = (text.partition(", [")[0] if categories else text for text in (code, other_code))
        if options != other_options or not _are_same_categories(categories, other_categories):
            return False

    return True


def _are_same_categories(first: Sequence[str], second: Sequence[str]) -> bool:
    labels = align_vocabularies([first, second])
    return [labels[text] for text in first] == [labels[text] for text in second]


def _respell(dataset: Dataset, reference: Dataset) -> Dataset:
    names = dict(zip(dataset.codes, reference.codes, strict=True))
    recipe = dict(dataset.recipe)
    if "reading" in recipe and "reading" in reference.recipe:
        reading = {**recipe["reading"]}
        codebook = {}
        for column, code in reading.get("codebook", {}).items():
            categories = reference.mappings.get(names[column])
            codebook[names[column]] = {**code, "categories": list(categories)} if categories else code
        if "encode" in reading:
            reading["encode"] = [names.get(column, column) for column in reading["encode"]]
        recipe |= {"columns": list(names.values()), "reading": {**reading, "codebook": codebook}}

    if "detected" in recipe:
        recipe["detected"] = {
            file: {**entry, "columns": {names.get(name, name): spec for name, spec in entry.get("columns", {}).items()}}
            for file, entry in recipe["detected"].items()
        }

    inferred = tuple((names[column], start, end) for column, start, end in dataset.inferred_categories)
    return replace(
        dataset,
        features=reference.features,
        codes=reference.codes,
        mappings=reference.mappings,
        recipe=recipe,
        inferred_categories=inferred,
    )
