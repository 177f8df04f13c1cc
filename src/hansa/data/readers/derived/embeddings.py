"""Replaces a column of image paths or texts by a backbone's features, in training rows and in those of a prediction.

Each row's features are scaled to the same L2 norm. That gives them a public scale, which DP needs, and depends on no
other row. A recipe's entry ``embeddings`` has the pinned ``backbone`` and the ``width`` of each column, and ``whole``
if the plan has ``embed_whole``.
"""

from __future__ import annotations

import hashlib
import os
import warnings
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, final

import numpy as np

from hansa.config.checkpoints import pin
from hansa.config.checkpoints.names import format_pinned, split_digest
from hansa.core.backbone import BackboneRef
from hansa.core.escaping import printable
from hansa.core.platforms import open_shared
from hansa.core.plurals import format_count
from hansa.core.study import Study
from hansa.core.study.embeddings import (
    EMBEDDING_NORM,
    find_embedded_column,
    is_embedded_whole,
    name_features,
)
from hansa.core.study.selection import require_column
from hansa.core.table import Table
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.codebook import CodebookEntry
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.raw_source import RowFolders
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, join_names, nearest

_MAX_NAMED_FILES: Final = 20


@final
@dataclass(frozen=True)
class EmbeddedColumn:
    """The features of one column.

    Args:
        name, backbone: the column as the plan spells it, and its pinned backbone.
        features: shape (rows, width); NaN in a row that is empty, damaged, or was not asked for.
        is_damaged: whether each row names a file that cannot be read.
        whole: whether the backbone was to read all of each image or text.
        is_partial: whether it has cropped an image, or cut a text.
    """

    name: str
    backbone: str
    features: Array
    is_damaged: Array
    whole: bool
    is_partial: bool = False

    @property
    def feature_names(self) -> list[str]:
        """The names of the numeric columns that replace this one."""
        return name_features(self.name, self.features.shape[1])

    @property
    def is_absent(self) -> Array:
        """Whether each row lacks its features."""
        is_absent: Array = np.isnan(self.features[:, 0])
        return is_absent


def find_embedded(study: Study, table: Table, features: Collection[str]) -> dict[str, tuple[str, str]]:
    """Return each of a study's embeddings by the table's spelling of its column.

    Raises:
        DataError: the column is not stored, visible and a feature, so that the plan could choose which files are opened.
    """
    embedded = {}
    for column, backbone in study.embeddings:
        stored = require_column(column, table, "[embeddings] names")
        if stored in table.variables or stored not in features:
            raise DataError(f"[embeddings] names '{column}', which is not a stored column among the features")
        embedded[stored] = (column, backbone)

    folded = set(map(fold, embedded))
    for name in table.names:
        if find_embedded_column(fold(name), folded):
            raise DataError(f"the column '{name}' has the name of an embedded feature; rename it")
    return embedded


def read_cells(table: RawTable, column: str, options: TableOptions, rows: Array | None = None) -> list[str]:
    """Return a column's text, with an empty string for a missing value, and outside ``rows`` if those are given."""
    cells = table.columns[column]
    markers = options.spelling.missing_markers(column, cells)
    is_wanted = np.ones(len(cells), bool) if rows is None else np.bincount(rows, minlength=len(cells)) > 0
    return [cell if wanted and cell not in markers else "" for cell, wanted in zip(cells, is_wanted, strict=True)]


def reads_images(backbone: str) -> bool:
    """Return whether a pinned backbone reads images, and not texts."""
    from hansa.data.embedding.features import describe_backbone  # it imports Pillow and cryptography

    return describe_backbone(BackboneRef(*split_digest(backbone))).kind == "image"


def embed_column(
    name: str, backbone: str, cells: Sequence[str], folders: RowFolders, context: ReadContext, *, whole: bool
) -> EmbeddedColumn:
    """Return the features of the result of :func:`read_cells`, and warn of the cells that cannot be read."""
    if context.uses_stand_ins:
        return _make_stand_in(name, backbone, cells, folders, context, whole)

    from hansa.data.embedding.cache import open_user_cache  # these import Pillow and cryptography
    from hansa.data.embedding.features import EMPTY, embed

    checkpoint, digest = split_digest(backbone)
    digest = digest or pin(checkpoint)
    backbone = format_pinned(checkpoint, digest)
    has_images = reads_images(backbone)
    if folders.are_class_folders and not has_images:
        raise DataError(f"'{name}' holds the paths of images, but {checkpoint!r} reads texts; choose another backbone")

    inputs = folders.resolve(cells) if has_images else cells
    cache = open_user_cache() if context.feature_cache == "user" else context.feature_cache
    embedded = embed(
        BackboneRef(checkpoint, digest), inputs, cache=cache, independent_rows=context.is_private, whole=whole
    )
    if embedded.truncated and not has_images:
        count = format_count(embedded.truncated, "long text")
        warnings.warn(f"the backbone of '{name}' reads only the beginning of {count}", stacklevel=2)

    reasons = {row: reason for row, reason in embedded.reasons.items() if reason != EMPTY}
    if has_images and not context.is_private:
        _require_accessible(name, [str(inputs[row]) for row in reasons])

    labels = {row: printable(str(inputs[row])) if has_images else f"row {row + 1}" for row in reasons}
    is_damaged = _report_damaged(name, reasons, labels, len(cells))
    return EmbeddedColumn(
        name, backbone, _normalize(embedded.features), is_damaged, whole, is_partial=embedded.truncated > 0
    )


def warn_of_partial_cells(column: EmbeddedColumn) -> None:
    """Tell the author of a plan with ``embed_whole = false`` what it loses. The text has no count, so all sites share it."""
    if column.is_partial and not column.whole:
        loss = "crops each image" if reads_images(column.backbone) else "cuts a long text"
        warnings.warn(
            f"the backbone of '{column.name}' {loss}; remove embed_whole = false to train on all of it", stacklevel=2
        )


def _normalize(features: Array) -> Array:
    """Scale each row to :data:`EMBEDDING_NORM`, in place."""
    for row in features:
        norm = np.sqrt(np.square(row, dtype=np.float64).sum())
        row *= EMBEDDING_NORM / (norm or 1.0)
    return features


def _make_stand_in(
    name: str, backbone: str, cells: Sequence[str], folders: RowFolders, context: ReadContext, whole: bool
) -> EmbeddedColumn:
    """Return one invented feature, so that an owner can review the rows before the node has the checkpoint."""
    # Only the checkpoint says whether the cells are paths, so they count as such if one of them names a file.
    paths = {row: path for row, path in enumerate(folders.resolve(cells)) if path}
    faults = {}
    if any(map(os.path.isfile, paths.values())):
        from hansa.data.images.listing import inspect_file  # few plans need it

        faults = {row: fault for row, path in paths.items() if (fault := inspect_file(path).fault)}

    if not context.is_private:
        _require_accessible(name, [paths[row] for row in faults])

    labels = {row: printable(paths[row]) for row in faults}
    is_damaged = _report_damaged(name, faults, labels, len(cells))
    has_features = np.array(list(map(bool, cells))) & ~is_damaged
    features = np.where(has_features, np.sin(np.arange(len(cells))), np.nan)
    return EmbeddedColumn(name, backbone, features[:, None], is_damaged, whole)


def _require_accessible(column: str, unread_paths: Sequence[str]) -> None:
    """Check that no image was skipped only because this machine lacks its codec or the permission to read it."""
    from hansa.data.images.listing import inspect_file  # few plans need it

    for path in unread_paths:
        header = inspect_file(path)
        if header.is_inaccessible:
            raise DataError(f"column '{column}': cannot read {printable(path)}: {header.fault}")


def _report_damaged(column: str, reasons: Mapping[int, str], labels: Mapping[int, str], size: int) -> Array:
    """Name the unreadable cells in one warning for each reason, which stays on this machine, and return their mask."""
    is_damaged = np.zeros(size, bool)
    by_reason = defaultdict(list)
    for row, reason in sorted(reasons.items()):
        is_damaged[row] = True
        by_reason[reason].append(labels[row])

    for reason, names in by_reason.items():
        count = format_count(len(names), "row")
        listing = join_names(names, _MAX_NAMED_FILES)
        warnings.warn(f"skipping {count} whose '{column}' cannot be read ({reason}): {listing}", stacklevel=2)
    return is_damaged


def find_usable(embedded: Collection[EmbeddedColumn], *, has_other_features: bool, accepts_gaps: bool) -> Array:
    """Return the mask of the rows that have no damaged file, and something to predict from."""
    is_absent = np.array([column.is_absent for column in embedded])
    is_unusable: Array = np.logical_or.reduce([column.is_damaged for column in embedded])
    if not accepts_gaps:
        is_unusable |= is_absent.any(axis=0)
    elif not has_other_features:
        is_unusable |= is_absent.all(axis=0)
    return ~is_unusable


def select_training_rows(
    embedded: Collection[EmbeddedColumn],
    rows: Array,
    options: TableOptions,
    context: ReadContext,
    *,
    has_other_features: bool,
) -> Array:
    """Return those of the ``rows`` that training can use. Beside other features, an empty cell is a missing value.

    Raises:
        DataError: the option ``missing`` allows no such value, or no row is left. Under DP neither is an error.
    """
    if not embedded or not len(rows):
        return rows

    keeps_gaps = options.missing == "keep" and (context.keeps_gaps or not context.is_private)
    accepts_gaps = keeps_gaps or options.missing == "mean"
    is_usable = find_usable(embedded, has_other_features=has_other_features, accepts_gaps=accepts_gaps)

    for column in embedded:
        n_empty = np.count_nonzero((column.is_absent & ~column.is_damaged & ~is_usable)[rows])
        count = format_count(int(n_empty), "row")
        if n_empty and has_other_features and options.missing == "error" and not context.is_private:
            raise DataError(f"'{column.name}' is empty in {count}; choose missing=drop or missing=mean")
        if n_empty:
            warnings.warn(f"skipping {count} in which '{column.name}' is empty", stacklevel=2)

    usable: Array = rows[is_usable[rows]]
    if not len(usable) and not context.is_private:
        names = join_names([repr(column.name) for column in embedded])
        raise DataError(f"the backbone can read no cell of {names}; an image's path is relative to the table's folder")
    return usable


def add_features(
    table: RawTable, features: Sequence[str], embedded: Mapping[str, EmbeddedColumn], rows: Array | None
) -> RawTable:
    """Return a table with the embedded columns' features at their place among its ``features``.

    ``rows`` are the table's rows in the embedded columns. None gives zeros, for the row that stands in for an empty cohort.
    """
    columns: dict[str, Sequence[str]] = {}
    for name in features:
        if name not in embedded:
            columns[name] = table.columns[name]
            continue

        column = embedded[name]
        for feature, values in zip(column.feature_names, column.features.T, strict=True):
            columns[feature] = NumberCells(np.zeros(1) if rows is None else values[rows].astype(np.float64))

    others = {name: cells for name, cells in table.columns.items() if name not in columns and name not in embedded}
    return replace(table, columns=columns | others)


def add_fills(options: TableOptions, embedded: Collection[EmbeddedColumn]) -> TableOptions:
    """Return the options with a public fill value for each feature, where a site would otherwise impute its own mean."""
    if options.missing != "mean":
        return options

    entries = {feature: CodebookEntry(fill=0.0) for column in embedded for feature in column.feature_names}
    return replace(options, codebook={**options.codebook, **entries})


def record_embeddings(embedded: Collection[EmbeddedColumn]) -> dict[str, Any]:
    """Return the recipe's entry for these columns; nothing if there are none."""
    entries = {}
    for column in embedded:
        entry: dict[str, Any] = {"backbone": column.backbone, "width": column.features.shape[1]}
        if column.whole:  # otherwise the entry must equal that of a stored model
            entry["whole"] = True
        entries[column.name] = entry
    return {"embeddings": entries} if entries else {}


def digest_files(table: RawTable, study: Study, folders: RowFolders) -> tuple[str, ...]:
    """Return a digest of the files that each embedded column names, if it names any. It needs no checkpoint."""
    embedded = {fold(column) for column, _ in study.embeddings}
    digests = []
    for name in sorted(name for name in table.columns if fold(name) in embedded):
        by_row = list(map(_digest_file, folders.resolve(table.columns[name])))
        if any(by_row):
            digests.append(hashlib.sha256(" ".join(by_row).encode()).hexdigest())
    return tuple(digests)


def _digest_file(path: str) -> str:
    if not os.path.isfile(path):
        return ""
    try:
        with open_shared(path) as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def embed_new_rows(
    table: RawTable, recipe: Mapping[str, Any], options: TableOptions, folder: Path, name: str
) -> tuple[RawTable, Array]:
    """Return new rows with the features of a recipe's embedded columns, and the mask of the rows that the model can read.

    Raises:
        DataError: the table ``name`` lacks a column.
    """
    spellings = {fold(column): column for column in table.columns}
    folders = RowFolders([folder] * len(table.origins))
    context = ReadContext(is_private=False, feature_cache=None)  # a prediction leaves nothing on the disk

    embedded = {}
    for column, entry in recipe["embeddings"].items():
        stored = spellings.get(fold(column))
        if stored is None:
            raise DataError(f"{name} has no column '{column}', which the model needs: {nearest(column, table.columns)}")

        cells = read_cells(table, stored, options)
        embedded[stored] = embed_column(
            column, entry["backbone"], cells, folders, context, whole=is_embedded_whole(recipe)
        )

    has_others = not all(find_embedded_column(column, recipe["embeddings"]) for column in recipe["columns"])
    is_usable = find_usable(embedded.values(), has_other_features=has_others, accepts_gaps=True)
    return add_features(table, list(embedded), embedded, np.arange(len(table.origins))), is_usable
