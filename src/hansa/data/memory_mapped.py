"""Memory-mapped federated data: partitioned once into a folder, so that RAM holds only what a cohort reads.

=======================================  ==========================================================================
``x.npy``, ``y.npy``, ``weights.npy``    the examples, contiguous per party, with training rows first
``rows.npy``, ``offsets.npy``,           each party's rows, as in :class:`~hansa.data.federated.Packed`
``train.npy``
``central.npy``                          row indices of the central test set, if it pools the parties' test rows
``test_x.npy``, ``test_y.npy``,          the source's predefined test set
``test_weights.npy``
``groups.npy``                           each example's group, if the test rows were chosen by groups
``column_N.npy``,                        the typed columns that queries read, the mask of their present values if
``column_N_valid.npy``,                  some are missing, and each party's range of rows in them
``table_offsets.npy``
``population.json``                      names, classes, features, recipe and a digest of each file; written last
=======================================  ==========================================================================
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, BinaryIO, Final, final

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from hansa.core import fitted_steps
from hansa.core.examples import Examples, Shard
from hansa.core.file_format import KEY, FileFormat
from hansa.core.party import Roster
from hansa.core.study import Study
from hansa.core.table import Column, ColumnKind, Table
from hansa.core.table.value_labels import NO_CODE, LabelledRows, ValueLabels, read_number
from hansa.data.federated import FederatedData, Origin, Packed
from hansa.data.raw import PartyTables, RawData
from hansa.data.train_test_split import mask_test_rows
from hansa.errors import DataError

Array = npt.NDArray[Any]
VERSION: Final = 1
FORMAT: Final = FileFormat("hansa.population", VERSION, DataError)
_Split = Callable[[FederatedData], FederatedData]
"""A function that splits a population into training and test rows again."""
_MAX_DUPLICATED_CELLS: Final = 1 << 22
"""A larger matrix is stored only as features, unless they are standardized; a query then reads those."""
_METADATA_FILE: Final = "population.json"
_ORIGIN_FIELDS: Final = [
    field.name
    for field in fields(Origin)
    if field.name
    not in ("groups", "unscaled", "raw", "tables", "identities", "study", "read_again", "held_out", "partition")
    and field.name not in ("row_keys", "is_split_by_person", "addresses", "prepared_for", "notes")
]
"""The fields of an :class:`Origin` that are stored in the metadata as they are."""
_COPY_BLOCK_BYTES: Final = 1 << 24
"""Bytes that are copied at a time."""
_DIGEST_EDGE_BYTES: Final = 1 << 14
"""The number of bytes at each end of a file that its digest covers."""


@final
class Stored(FederatedData):
    """Federated data memory-mapped from a folder that :func:`write` created.

    Pickling sends the folder's path, not the data. Unpickling fails if that path holds different data on the receiver.

    Args:
        folder: the folder.

    Raises:
        DataError: the folder holds no population, an incomplete one, or files from several. Only each file's size and
            ends are checked, since rereading millions of rows would be too slow, so changes in the middle go undetected.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder).resolve()
        packed = _read(self.folder)
        self._packed = packed
        self.names = packed.names
        self.classes = packed.classes
        self.features = packed.features
        self.codes = packed.codes
        self.recipe = packed.recipe
        self.standardize = packed.standardize
        self.mixed_by = packed.mixed_by
        self.origin = packed.origin
        self._split: _Split | None = None

    def __reduce__(self) -> tuple[Callable[..., FederatedData], tuple[Path, str, _Split | None]]:
        return _reopen, (self.folder, _digest(self.folder), self._split)

    @property
    def packed(self) -> Packed:
        """The memory-mapped arrays."""
        return self._packed

    def with_split(self, packed: Packed, split: _Split) -> Stored:
        """Return this population with another train/test split, which ``split`` recomputes after unpickling."""
        stored = Stored(self.folder)
        stored._packed = packed
        stored.origin = packed.origin
        stored._split = split
        return stored

    def shard(self, party: int) -> Shard:
        return self._packed.shard(party)

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return self._packed.sizes

    @property
    def central_test(self) -> Examples:
        return self._packed.central_test

    @property
    def example(self) -> Examples:
        return self._packed.example


def _reopen(folder: Path, digest: str, split: _Split | None = None) -> FederatedData:
    """Reopen a pickled :class:`Stored`, checking that this machine's folder matches the sender's digest."""
    stored = Stored(folder)
    if _digest(folder) != digest:
        raise DataError(
            f"{folder} holds a different population on this machine; copy the folder from the machine that started the run"
        )

    return stored if split is None else split(stored)


def _digest(folder: Path) -> str:
    """Return the digest that identifies a population. It covers the metadata, which has a digest of each other file."""
    return sha256((folder / _METADATA_FILE).read_bytes()).hexdigest()[:32]


def write(data: FederatedData, folder: str | Path) -> Stored:
    """Write federated data to a new folder and return it memory-mapped from there.

    *Guarantees*: a run on the stored data gives byte-identical results to a run on ``data``.

    >>> import tempfile
    >>> from hansa.data import IID, arrays
    >>> fed = arrays([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]).partition(IID(), parties=2, test=0.5)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     stored = write(fed, folder + "/two")
    ...     bool((stored.shard(1).train.x == fed.shard(1).train.x).all())
    True

    Raises:
        DataError: the folder already exists, or the data is generated by a function and so needs no folder.
    """
    folder = Path(folder)
    data = data.as_arrays()
    if not isinstance(data, Packed):
        raise DataError("only a partitioned dataset of arrays can be written to a folder")

    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise DataError(f"cannot write the population to {folder}: {error.strerror}; choose a new folder") from None

    try:
        _write_files(folder, data)
    except OSError as error:
        shutil.rmtree(folder, ignore_errors=True)
        raise DataError(f"cannot write the population to {folder}: {error.strerror or error}") from None

    return Stored(folder)


def _write_files(folder: Path, data: Packed) -> None:
    """Write the arrays, and then the metadata, whose presence shows that the folder is complete."""
    # If no row is shared, store each party's rows contiguously so that reading a shard touches few pages.
    is_disjoint = bool(np.bincount(data.rows).max() <= 1)
    _write_examples(folder, data, reorder=is_disjoint)
    _write_test_set(folder, data, is_reordered=is_disjoint)
    table_entry = _write_tables(folder, data)

    metadata = {
        "version": VERSION,
        "names": None if isinstance(data.names, Roster) else list(data.names),
        "classes": data.classes,
        "features": data.features,
        "codes": data.codes,
        "standardize": data.standardize,
        "mixed_by": data.mixed_by,
        "recipe": dict(data.recipe),
        "origin": {name: getattr(data.origin, name) for name in _ORIGIN_FIELDS},
        **table_entry,
        "files": _digest_files(folder),  # after all arrays are written
    }
    if data.origin.study:
        metadata["study"] = data.origin.study.to_dict()

    (folder / _METADATA_FILE).write_text(json.dumps(FORMAT.mark(metadata)), encoding="utf-8")


def _write_examples(folder: Path, data: Packed, *, reorder: bool) -> None:
    """Write the examples and their assignment to parties. With ``reorder``, the examples are written in party order."""
    order = data.rows if reorder else np.arange(len(data.x))
    _copy(folder / "x.npy", data.x, order)
    _copy(folder / "y.npy", data.y, order)
    if data.weights is not None:
        _copy(folder / "weights.npy", data.weights, order)

    np.save(folder / "rows.npy", np.arange(len(data.rows), dtype=data.rows.dtype) if reorder else data.rows)
    np.save(folder / "offsets.npy", data.offsets)
    np.save(folder / "train.npy", data.train)
    if data.origin.groups is not None:
        _copy(folder / "groups.npy", data.origin.groups.astype(str), order)


def _write_test_set(folder: Path, data: Packed, *, is_reordered: bool) -> None:
    """Write the predefined test set, or else the positions that reordering gave to the parties' test rows."""
    test_set = data.predefined_test
    if test_set is not None:
        np.save(folder / "test_x.npy", test_set.x)
        np.save(folder / "test_y.npy", test_set.y)
        if test_set.weights is not None:
            np.save(folder / "test_weights.npy", test_set.weights)
    elif is_reordered:
        # Keep the source's order: a mean taken in another order may round differently.
        positions = np.flatnonzero(mask_test_rows(data.offsets, data.train))
        np.save(folder / "central.npy", positions[np.argsort(data.rows[positions])])


def _write_tables(folder: Path, data: Packed) -> dict[str, Any]:
    """Write the parties' typed tables, which queries read, and return their entry in the metadata."""
    tables = data.origin.tables
    if tables is None:
        return {}

    # A query can read a large matrix through its features, unless they are standardized or come from a table's columns.
    is_large = data.x.size > _MAX_DUPLICATED_CELLS
    features_hold_source_values = data.standardize == "none" and not data.recipe.get("reading")
    if is_large and features_hold_source_values:
        return {}

    # All parties' rows go into one table: in one step if they are a plain selection from the source's, else party by party.
    if isinstance(tables, PartyTables) and tables.raw.kept is None:
        parts = [tables.raw.get_table().take(np.asarray(tables.rows))]
        offsets = tables.offsets
    else:
        parts = [tables(party) for party in range(len(data))]
        offsets = np.cumsum([0, *map(len, parts)])

    columns = _write_columns(folder, parts)

    np.save(folder / "table_offsets.npy", offsets)
    first = parts[0]
    settings = {key: getattr(first, key) for key in ("target", "weight", "threshold", "infers_ordinal")}
    return {"table": {"columns": columns, "ordinal": dict(first.ordinal), "error": data.origin.raw.error, **settings}}


def _write_columns(folder: Path, parts: Sequence[Table]) -> dict[str, list[Any]]:
    """Write the concatenation of some tables, and return each column's arguments for :func:`_read_column`."""
    columns: dict[str, list[Any]] = {}
    for index, name in enumerate(parts[0].names):
        try:
            column = Column.concatenate([part[name] for part in parts])
        except DataError:  # no query could read it from the source either
            continue

        np.save(folder / f"column_{index}.npy", column.values)
        if not column.valid.all():
            np.save(folder / f"column_{index}_valid.npy", column.valid)
        columns[name] = [index, column.kind, column.categories]
        if column.order or column.is_duration or column.labelled:
            columns[name] += [column.order, column.is_duration]
        if column.labelled:
            np.save(folder / f"column_{index}_entries.npy", column.labelled.entries)
            dictionary = column.labelled.dictionary
            codes = [code if isinstance(code, str) else read_number(code) for code in dictionary.codes]
            columns[name].append([codes, dictionary.labels, dictionary.shows_labels])

    return columns


def _read_tables(folder: Path, entry: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of :class:`Origin` that describe the tables written by :func:`_write_tables`."""
    offsets = _map_array(folder, "table_offsets")
    error = entry.pop("error")
    columns = {name: partial(_read_column, folder, *stored) for name, stored in entry.pop("columns").items()}
    ordinal = {name: tuple(categories) for name, categories in entry.pop("ordinal").items()}

    # What remains of the entry are the table's settings.
    raw = RawData(table=Table(columns, int(offsets[-1]), ordinal=ordinal, **entry), error=error)

    return {"raw": raw, "tables": PartyTables(raw, range(offsets[-1]), offsets, None)}


def _read_column(
    folder: Path,
    index: int,
    kind: ColumnKind,
    categories: list[str],
    order: Sequence[str] = (),
    is_duration: bool = False,
    value_labels: Sequence[Any] = (),
) -> Column:
    values = _map_array(folder, f"column_{index}")
    valid = _map_array(folder, f"column_{index}_valid", optional=True)
    if valid is None:
        valid = np.ones(len(values), bool)

    labelled = None
    if value_labels:
        codes, labels, shows_labels = value_labels
        dictionary = ValueLabels(
            tuple(NO_CODE if code is None else code for code in codes), tuple(labels), shows_labels
        )
        labelled = LabelledRows(dictionary, _map_array(folder, f"column_{index}_entries"))
    return Column(
        kind, values, valid, tuple(categories), order=tuple(order), is_duration=is_duration, labelled=labelled
    )


def write_npy_header(file: BinaryIO, dtype: np.dtype[Any], shape: tuple[int, ...]) -> None:
    """Write the header of a ``.npy`` file.

    Callers then append rows with ordinary writes and map the file only for reading, because writing to a memory map on a
    full disk kills the process with a signal.
    """
    header = {"descr": npy.dtype_to_descr(dtype), "fortran_order": False, "shape": shape}
    npy.write_array_header_1_0(file, header)


def _copy(path: Path, source: Array, order: npt.NDArray[np.integer]) -> None:
    """Write rows of an array, which may be larger than memory."""
    rows_per_block = max(1, _COPY_BLOCK_BYTES * len(source) // max(1, source.nbytes))  # the block's size over a row's
    with path.open("wb") as file:
        write_npy_header(file, source.dtype, (len(order), *source.shape[1:]))
        for start in range(0, len(order), rows_per_block):
            file.write(source[order[start : start + rows_per_block]].data)


def _read(folder: Path) -> Packed:
    try:
        return _map_population(folder, _read_metadata(folder))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{folder} is not a complete population folder ({error}); create one with hansa partition"
        ) from None


def _read_metadata(folder: Path) -> Any:
    """Return a folder's metadata, after checking its version and the digests of the arrays."""
    metadata = json.loads((folder / _METADATA_FILE).read_text(encoding="utf-8"))
    FORMAT.check(dict(metadata).get(KEY), folder / _METADATA_FILE)
    if metadata["version"] != VERSION:
        raise DataError(f"{folder} was written by another version of Hansa; write it again with hansa partition")

    # The symmetric difference has the files that are changed, missing or extra.
    mismatches = _digest_files(folder).items() ^ metadata["files"].items()
    if mismatches:
        file = folder / min(name for name, _ in mismatches)
        raise DataError(f"{file} does not match its recorded digest; write the population again with hansa partition")

    return metadata


def _map_population(folder: Path, metadata: dict[str, Any]) -> Packed:
    """Memory-map the arrays of a folder whose metadata has been checked."""
    x = _map_array(folder, "x")
    y = _map_array(folder, "y")
    rows = _map_array(folder, "rows")
    offsets = _map_array(folder, "offsets")
    train = _map_array(folder, "train")
    weights = _map_array(folder, "weights", optional=True)

    test = _map_test_set(folder, x, y, weights)

    tables = _read_tables(folder, metadata["table"]) if "table" in metadata else {}
    if "origin" in metadata:
        origin = Origin(**metadata["origin"], groups=_map_array(folder, "groups", optional=True), **tables)
        origin = replace(origin, study=Study.from_dict(metadata.get("study", {})))
    else:
        origin = _describe_unknown_origin(offsets, train)

    return Packed(
        x,
        y,
        rows,
        offsets,
        train,
        names=Roster("client", len(train)) if metadata["names"] is None else tuple(metadata["names"]),
        classes=tuple(metadata["classes"]),
        features=tuple(metadata["features"]),
        codes=tuple(metadata["codes"]),
        standardize=metadata["standardize"],
        mixed_by=metadata["mixed_by"],
        central=test,
        recipe=metadata["recipe"],
        weights=weights,
        origin=origin,
    )


def _map_test_set(folder: Path, x: Array, y: Array, weights: Array | None) -> Examples | None:
    """Return what :func:`_write_test_set` wrote: a predefined test set, or a selection from these examples; else None."""
    central_rows = _map_array(folder, "central", optional=True)
    test_x = _map_array(folder, "test_x", optional=True)
    if test_x is not None:
        return Examples(test_x, _map_array(folder, "test_y"), weights=_map_array(folder, "test_weights", optional=True))
    if central_rows is not None:
        return Examples(x, y, central_rows, weights=weights)
    return None


def _describe_unknown_origin(offsets: Array, train: Array) -> Origin:
    """Describe a folder that does not record how its test rows were chosen, so that they cannot be chosen again."""
    test_fraction = 1 - int(train.sum()) / int(offsets[-1])
    description = f"{fitted_steps.UNRECORDED_SPLIT} in a {fitted_steps.STORED_POPULATION}"
    return Origin(test=test_fraction, unstable_split=description)


def _digest_files(folder: Path) -> dict[str, str]:
    """Return a digest of each file's size and both ends; the files are too large to hash in full on every open."""
    digests = {}
    for path in sorted(folder.glob("*.npy")):
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            head = file.read(_DIGEST_EDGE_BYTES)
            file.seek(max(0, size - _DIGEST_EDGE_BYTES))
            tail = file.read(_DIGEST_EDGE_BYTES)
        digests[path.name] = sha256(b"%d " % size + head + tail).hexdigest()

    return digests


def _map_array(folder: Path, name: str, optional: bool = False) -> Any:
    path = folder / f"{name}.npy"
    if optional and not path.exists():
        return None
    return np.asarray(np.load(path, mmap_mode="r", allow_pickle=False))
