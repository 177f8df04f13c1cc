"""The signature of a networked run, reconstructed from the plan's codebook, for runs that have no schema.

Of such a run, the hub knows only digests of the parties' column names and encodings. The functions here therefore search: they
build candidate signatures from the codebook, over the encodings, column orders and class lists that are possible, and return
the first that has the parties' digests. This succeeds if the codebook lists every feature column and the classes, and
nothing was fitted on rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from hansa.config import schema
from hansa.data import codebook as codebooks
from hansa.data.codebook import CodebookEntry
from hansa.data.readers.detection.record import PERCENTAGES
from hansa.data.readers.encoding.columns import identify_encoding
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import TIME_UNITS
from hansa.data.signature.affine import list_features
from hansa.data.signature.digests import digest_codes, digest_encoding, digest_names

_ENCODINGS: Final = (("onehot", False), ("onehot", True), ("ordinal", False))
"""The values of the table options ``categories`` and ``drop_first`` to try."""
_MAX_NUMBERED_CLASSES: Final = 20
"""The largest number of classes that are tried under the names 0, 1, ... and 1, 2, ...."""
_MAX_ORDERS: Final = 720
"""The number of column orders to try; columns of equal encoding, such as yes/no answers, can stand in any order."""


def reconstruct(
    codebook: Mapping[str, Any], names: str, codes: Sequence[str], class_count: int
) -> tuple[list[str], list[str], dict[str, Any]] | None:
    """Return the features, classes and recipe that have the parties' digests; None if the codebook does not give them.

    Args:
        codebook: the plan's codebook.
        names, codes: the parties' digests; see :mod:`hansa.data.signature.digests`.
        class_count: the number of classes; 0 for regression.
    """
    entries = codebooks.read(codebook)

    # The classes are the categories of one of the entries, or else they are numbered.
    class_lists = [list(entry.categories) for entry in entries.values() if 0 < class_count == len(entry.categories)]
    class_lists.append(_number_classes(0, class_count))

    for categories, drop_first in _ENCODINGS:
        options = TableOptions("", categories=categories, drop_first=drop_first)
        names_by_digest = _group_by_digest(entries, options)
        covers_all_columns = names_by_digest.keys() >= set(codes) and len(codes) <= len(entries)
        if not codes or not covers_all_columns:
            continue

        candidates = [names_by_digest[digest] for digest in codes]
        for columns in islice(_list_orders(candidates), _MAX_ORDERS):
            recipe = _build_recipe({name: entries[name] for name in columns}, options)
            features = list_features(recipe)
            for classes in class_lists:
                if digest_names(features, classes) == names:
                    return features, classes, recipe

    return None


def reconstruct_from_columns(
    codebook: Mapping[str, Any], columns: Sequence[str], class_lists: Iterable[Sequence[str]], digest: str
) -> tuple[list[str], list[str], dict[str, Any]] | None:
    """Like :func:`reconstruct`, given the feature columns in order, so that numeric ones need no entry in the codebook.

    Args:
        codebook: the plan's codebook.
        columns: the feature columns.
        class_lists: candidates for the classes, besides the codebook's categories and small ranges of integers.
        digest: :attr:`~hansa.data.signature.signature.Signature.digest`.
    """
    entries = codebooks.read(codebook)

    candidates = [list(classes) for classes in class_lists]
    candidates += [list(entry.categories) for entry in entries.values() if entry.categories]
    for first in (0, 1):
        candidates += [_number_classes(first, count) for count in range(_MAX_NUMBERED_CLASSES + 1)]

    for categories, drop_first in _ENCODINGS:
        options = TableOptions("", categories=categories, drop_first=drop_first)
        by_column = {name: entries.get(name, CodebookEntry()) for name in columns}
        codes = [identify_encoding(entries.get(name), entry.categories, options) for name, entry in by_column.items()]
        recipe = _build_recipe(by_column, options)
        features = list_features(recipe)
        code_digests = digest_codes(codes if any(codes) else ())

        for classes in candidates:
            if digest_encoding(digest_names(features, classes), code_digests, "none") == digest:
                return features, classes, recipe

    return None


def _number_classes(first: int, count: int) -> list[str]:
    """Return the names of ``count`` classes that are numbered from ``first``."""
    return [str(index) for index in range(first, first + count)]


def _group_by_digest(entries: Mapping[str, CodebookEntry], options: TableOptions) -> dict[str, list[str]]:
    """Return the codebook's column names, grouped by the digest of their encoding under ``options``."""
    names_by_digest: dict[str, list[str]] = {}
    for name, entry in entries.items():
        (digest,) = digest_codes([identify_encoding(entry, entry.categories, options)])
        names_by_digest.setdefault(digest, []).append(name)
    return names_by_digest


def _list_orders(candidates: Sequence[Sequence[str]]) -> Iterator[list[str]]:
    """Yield each choice of distinct names, one per position, starting with the codebook's order.

    Args:
        candidates: the possible names for each position. Positions with the same digest share one list object.
    """
    # If a list has fewer names than positions, there is no choice, but the search would try every permutation.
    for names in candidates:
        num_positions = sum(other is names for other in candidates)
        if num_positions > len(names):
            return

    # This is a depth-first search. `untried[i]` iterates over the remaining names for position i, and `chosen` holds
    # the names of the positions before the last one in `untried`.
    chosen: list[str] = []
    untried = [iter(candidates[0])]
    while untried:
        name = next((name for name in untried[-1] if name not in chosen), None)
        if name is None:  # Backtrack to the previous position.
            untried.pop()
            chosen = chosen[:-1]
        elif len(untried) == len(candidates):
            yield [*chosen, name]
        else:
            chosen.append(name)
            untried.append(iter(candidates[len(chosen)]))


def _build_recipe(codebook: Mapping[str, CodebookEntry], options: TableOptions) -> dict[str, Any]:
    """Return a recipe that imputes only if the codebook has a value for each numeric column; the hub knows no other."""
    imputes = all(entry.categories or entry.fill is not None for entry in codebook.values())
    reading = replace(options, missing="mean" if imputes else "error", codebook=codebook)
    return {"columns": list(codebook), "reading": schema.write(reading), **TIME_UNITS, **PERCENTAGES}
