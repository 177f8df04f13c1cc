"""A plan's ``[codebook]``, drafted from what the nodes publish of one dataset.

Nodes choose every name in it, so names are quoted as TOML strings, and comments hold no line break.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec import structs

from hansa.config.toml import to_toml
from hansa.core.escaping import printable
from hansa.core.table.run_schema import Vocabulary
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.signature.vocabularies import make_vocabulary, merge_vocabularies, spell_locally
from hansa.deployment.catalogue.listing import group_by_name
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry, NodeEntry
from hansa.errors import ConfigError, join_names, nearest

_MAX_COMMENT_CHARS: Final = 1000
_MAX_LISTED: Final = 10
_CATEGORICAL: Final = ("boolean", "category", "string")


def draft_codebook(nodes: Sequence[NodeEntry], name: str) -> str:
    """Return TOML with an entry for each column that all nodes have, and comments on where they differ.

    Raises:
        ConfigError: no node publishes the columns of such a dataset.
    """
    by_name = group_by_name(nodes)
    if name not in by_name:
        suggestion = nearest(name, by_name) if by_name else "none is published"
        raise ConfigError(f"no node publishes a dataset {name!r} that you may use; {suggestion}")

    datasets = {node: dataset for node, dataset in sorted(by_name[name].items()) if dataset.columns}
    if not datasets:
        raise ConfigError(f"no node publishes the columns of {name!r}; their owners can see why with hansa doctor")

    lines = [
        _comment(f"Drafted from what {join_names(datasets, _MAX_LISTED)} publish of {name!r}."),
        _comment("A category that too few people hold is not published, so check each list."),
        _comment("To impute or scale a number, write for example { fill = 54.0, mean = 54.0, std = 9.0 }."),
    ]
    silent = sorted(by_name[name].keys() - datasets.keys())
    if silent:
        lines.append(_comment(f"No columns are published by {join_names(silent, _MAX_LISTED)}."))

    lines.append("[codebook]")
    for columns in _group_columns(datasets):
        lines += _draft_column(columns, datasets)
    return "\n".join(lines) + "\n"


def _group_columns(datasets: Mapping[str, DatasetEntry]) -> list[dict[str, ColumnEntry]]:
    """Return the entries of each feature and target column by node, matching names whatever their case."""
    groups: dict[str, dict[str, ColumnEntry]] = {}
    for node, dataset in datasets.items():
        for column in dataset.columns:
            if column.role in ("feature", "target"):
                groups.setdefault(fold(column.name), {})[node] = column
    return list(groups.values())


def _draft_column(columns: Mapping[str, ColumnEntry], datasets: Mapping[str, DatasetEntry]) -> list[str]:
    """Return the comments on one column and its entry, which is a comment too if a run could not use it."""
    name = min((column.name for column in columns.values()), key=str.isupper)
    listed = {node: _list_levels(column, datasets[node]) for node, column in columns.items()}
    vocabularies = {node: _to_vocabulary(levels) for node, levels in listed.items() if levels}
    types = {column.type for column in columns.values()}
    is_target = any(column.role == "target" for column in columns.values())

    notes = []
    absent = [node for node in datasets if node not in columns]
    if absent:
        notes.append(f"absent at {join_names(absent, _MAX_LISTED)}")

    kinds = {"categories" if kind in _CATEGORICAL else kind for kind in types}
    if len(kinds) > 1:
        notes.append(", ".join(f"{column.type} at {node}" for node, column in columns.items()))

    entry: dict[str, Sequence[str]] = {}
    is_usable = not absent and kinds == {"number"} and not is_target
    if vocabularies:
        merged = merge_vocabularies(vocabularies, are_classes=is_target).vocabulary
        entry = {"categories": merged.names}
        notes += _compare_levels(merged, listed)
        is_usable = not absent
    elif "categories" in kinds:
        entry = {"categories": ["..."]}
        kind = "classes" if is_target else "categories"
        notes.append(
            f'no node publishes its {kind}; an owner does so with share = ["columns", "categories", "classes"]'
        )
    elif kinds == {"date"}:
        notes.append("dates, which count as days since 1970")
    elif is_target:
        notes.append("the target; if its numbers are classes, list them as its categories")

    assignment = to_toml({"codebook": {name: entry}}).removeprefix("[codebook]\n").removesuffix("\n")
    comments = [_comment(f"{name}: {note}") for note in notes]
    return [*comments, assignment if is_usable else _comment(assignment)]


def _list_levels(column: ColumnEntry, dataset: DatasetEntry) -> list[str]:
    levels = dataset.classes if column.role == "target" and dataset.classes else column.categories or ()
    return [level for level in dict.fromkeys(levels) if level]


def _to_vocabulary(levels: Sequence[str]) -> Vocabulary:
    """Return a node's levels as a vocabulary. Unless they are sorted, their order is one that its source declares."""
    vocabulary = make_vocabulary(levels)
    if tuple(levels) == sort_categories(levels, MISSING_CATEGORY):
        return vocabulary
    return structs.replace(vocabulary, positions=tuple(range(len(levels))))


def _compare_levels(merged: Vocabulary, listed: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield the ways in which each node's levels differ from the merged ones."""
    for node, levels in listed.items():
        if not levels:
            yield f"{node} publishes no categories"
            continue

        pairs = list(zip(merged.names, spell_locally(merged, levels), strict=True))
        present = set(levels)
        lacking = [name for name, local in pairs if local not in present]
        respelled = [f"{local} for {name}" for name, local in pairs if local != name]
        if lacking:
            yield f"{node} does not list {join_names(lacking, _MAX_LISTED)}"
        if respelled:
            yield f"{node} writes {join_names(respelled, _MAX_LISTED)}"


def _comment(text: str) -> str:
    return f"# {printable(text, _MAX_COMMENT_CHARS)}"
