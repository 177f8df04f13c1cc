"""The columns that a frozen backbone turns into features, and the names of those features."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from hansa.core.study.definitions import Note, fold_name

MAX_EMBEDDINGS: Final = 20
EMBEDDING_NORM: Final = 3.0
"""The L2 norm of one cell's features, so that an image or a text weighs as much as nine standardized columns.

If each feature had unit variance, hundreds of them would drown the other columns and a linear model's intercept: under
a penalty, under DP's clipping, and at any learning rate that is stable. So sites centre these features, and do not scale them.
"""
_FEATURE: Final = re.compile(r"(.+)\[\d+\]", re.DOTALL)


def parse_embeddings(table: object, note: Note) -> tuple[tuple[str, str], ...]:
    """Return the sorted (column, backbone) pairs of a plan's ``[embeddings]``, and report each mistake to ``note``."""
    if not isinstance(table, Mapping) or not all(isinstance(column, str) and column.strip() for column in table):
        note("embeddings", 'expected a backbone for each column, such as path = "hf:facebook/dinov2-small"')
        return ()
    if isinstance(table.get("embed_whole"), bool):
        note("embeddings.embed_whole", "this is a setting of the whole plan; move it above the first table")
        return ()
    if len(table) > MAX_EMBEDDINGS:
        note("embeddings", f"it lists {len(table)} columns; the limit is {MAX_EMBEDDINGS}")
    if len(set(map(fold_name, table))) < len(table):
        note("embeddings", "a column occurs twice; give each one backbone")

    for column, backbone in table.items():
        if not isinstance(backbone, str) or not re.fullmatch("hf:.+", backbone):
            note(f"embeddings.{column}", f'expected "hf:" and the name or folder of a checkpoint, not {backbone!r}')
    return tuple(sorted(table.items()))


def parse_embed_whole(value: object, embeddings: Collection[object], note: Note) -> bool:
    """Return a plan's ``embed_whole``, which is None if it is not stated, and report a mistake to ``note``."""
    if value is not None and not isinstance(value, bool):
        note("embed_whole", f"expected true or false, not {value!r}")
    elif value and not embeddings:
        note("embed_whole", "it says how the backbones of [embeddings] read, and this plan has none; remove it")
    return value is True


def is_embedded_whole(recipe: Mapping[str, Any]) -> bool:
    """Return whether a model's recipe comes from a plan with ``embed_whole``."""
    return any(entry.get("whole") for entry in recipe.get("embeddings", {}).values())


def name_features(column: str, width: int) -> list[str]:
    """Return the names of an embedded column's features."""
    return [f"{column}[{index}]" for index in range(width)]


def find_embedded_column(feature: str, embedded: Collection[str]) -> str:
    """Return the one of the ``embedded`` columns to which a feature belongs; empty if there is none."""
    match = _FEATURE.fullmatch(feature) if embedded else None
    return match[1] if match and match[1] in embedded else ""


def collapse_features(names: Iterable[str], embedded: Collection[str]) -> list[str]:
    """Return the names with each embedded column once, in place of its features.

    >>> collapse_features(["path[0]", "path[1]", "age", "dose[0]"], ["path"])
    ['path', 'age', 'dose[0]']
    """
    return list(dict.fromkeys(find_embedded_column(name, embedded) or name for name in names))
