"""The signature of a networked run, reconstructed from the plan's codebook by a machine that holds no data.

The parties disclose only digests of their column names and encodings. A reconstruction counts only if it has these
digests, so it succeeds if the codebook lists every feature column and the classes, and nothing was fitted on rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from hansa.config import schema
from hansa.data import codebook as codebooks
from hansa.data.codebook import CodebookEntry
from hansa.data.readers.encoding.columns import identify_encoding
from hansa.data.readers.table_options import TableOptions
from hansa.data.signature.affine import list_columns
from hansa.data.signature.digests import digest_codes, digest_encoding, digest_names

_ENCODINGS: Final = (("onehot", False), ("onehot", True), ("ordinal", False))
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
    declared = [list(code.categories) for code in entries.values() if 0 < class_count == len(code.categories)]
    for categories, drop_first in _ENCODINGS:
        options = TableOptions("", categories=categories, drop_first=drop_first)
        by_digest: dict[str, list[str]] = {}
        for name, code in entries.items():
            digest = digest_codes([identify_encoding(code, code.categories, options)])[0]
            by_digest.setdefault(digest, []).append(name)

        if not codes or not by_digest.keys() >= set(codes) or len(codes) > len(entries):
            continue

        for columns in islice(_list_orders([by_digest[digest] for digest in codes]), _MAX_ORDERS):
            recipe = _build_recipe({name: entries[name] for name in columns}, options)
            features = [feature for column in list_columns(recipe) for feature in column.features]
            for classes in (*declared, [str(index) for index in range(class_count)]):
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
    candidates = [*map(list, class_lists), *(list(code.categories) for code in entries.values() if code.categories)]
    candidates += [[str(index) for index in range(first, first + count)] for first in (0, 1) for count in range(21)]

    for categories, drop_first in _ENCODINGS:
        options = TableOptions("", categories=categories, drop_first=drop_first)
        agreed = {name: entries.get(name, CodebookEntry()) for name in columns}
        codes = [identify_encoding(entries.get(name), code.categories, options) for name, code in agreed.items()]
        recipe = _build_recipe(agreed, options)
        features = [feature for column in list_columns(recipe) for feature in column.features]
        code_digests = digest_codes(codes if any(codes) else ())
        for classes in candidates:
            if digest_encoding(digest_names(features, classes), code_digests, "none") == digest:
                return features, classes, recipe

    return None


def _list_orders(candidates: Sequence[Sequence[str]]) -> Iterator[list[str]]:
    """Yield each choice of distinct names, one per position, starting with the codebook's order."""
    if any(sum(other is names for other in candidates) > len(names) for names in candidates):
        return

    chosen: list[str] = []
    pending = [iter(candidates[0])]
    while pending:
        name = next((name for name in pending[-1] if name not in chosen), None)
        if name is None:
            pending.pop()
            chosen = chosen[:-1]
        elif len(pending) == len(candidates):
            yield [*chosen, name]
        else:
            chosen.append(name)
            pending.append(iter(candidates[len(chosen)]))


def _build_recipe(codebook: Mapping[str, CodebookEntry], options: TableOptions) -> dict[str, Any]:
    """Return a recipe that imputes only if the codebook has a value for each numeric column; the hub knows no other."""
    imputes = all(code.categories or code.fill is not None for code in codebook.values())
    reading = replace(options, missing="mean" if imputes else "error", codebook=codebook)
    return {"columns": list(codebook), "reading": schema.write(reading)}
