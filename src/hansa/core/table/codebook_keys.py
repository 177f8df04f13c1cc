"""The key of a column's standard deviation in a codebook, which is ``std`` in a file.

A codebook's entries become part of a model's recipe, whose format calls that number ``deviation``. ``Plan.codebook`` therefore does too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

RECIPE_STD: Final = "deviation"
_FILE_STD: Final = "std"


def to_recipe_keys(codebook: Mapping[str, Any]) -> dict[str, Any]:
    """Return a codebook with the keys of a recipe.

    >>> to_recipe_keys({"age": {"mean": 50, "std": 10}})
    {'age': {'mean': 50, 'deviation': 10}}
    """
    return {column: _rename(entry, _FILE_STD, RECIPE_STD) for column, entry in codebook.items()}


def to_file_keys(codebook: Mapping[str, Any]) -> dict[str, Any]:
    """Return a codebook with the keys of a file."""
    return {column: _rename(entry, RECIPE_STD, _FILE_STD) for column, entry in codebook.items()}


def _rename(entry: Any, old: str, new: str) -> Any:
    """Rename a key. An entry that is invalid, or has both keys, is left for the codebook's reader to report."""
    if not isinstance(entry, Mapping) or new in entry:
        return entry
    return {new if key == old else key: value for key, value in entry.items()}
