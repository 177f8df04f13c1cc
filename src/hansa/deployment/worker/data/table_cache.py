"""Reuses the parsed table of a file for as long as neither its bytes nor the options for reading it change.

A file's size and times can stay the same while its content changes, so every read hashes the file, which is far faster than
parsing it. The cache holds only what the file's reader returns. The mapping, the row screening, the data version and its
comparison with the approved one all come later, and so are the same with and without the cache.

:mod:`hansa.deployment.worker.data.cache_folder` stores the entries.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, final

import msgspec
import numpy as np

from hansa.core.platforms import FileVersion, is_desktop_file, open_shared, read_file_version
from hansa.core.tensor import Array
from hansa.data.embedding.cache import FeatureCache
from hansa.data.read_context import TableCache
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_packing import (
    PackedCells,
    PackedTable,
    ReadText,
    pack_cells,
    pack_table,
    unpack_cells,
    unpack_table,
)
from hansa.deployment.worker.data.cache_folder import TABLE_CACHE, DamagedEntry, DatasetCache, EntryId
from hansa.deployment.worker.data.read_warnings import collect_warnings

T = TypeVar("T")
Parse: TypeAlias = Callable[[], list[RawTable]]


class _Header[T](msgspec.Struct):
    """The first part of an entry. One further part follows for each of the arrays, whose types it lists."""

    value: T
    dtypes: list[str]


class _Parsed(msgspec.Struct):
    """What a reader returned, and what it warned of."""

    tables: list[PackedTable]
    warnings: list[str]


_TABLES_DECODER: Final = msgspec.msgpack.Decoder(_Header[_Parsed])
_CELLS_DECODER: Final = msgspec.msgpack.Decoder(_Header[PackedCells])


class _Snapshot(NamedTuple):
    """The digest of some files' names and bytes, and their versions, which also show a change that was undone."""

    digest: str
    versions: list[FileVersion]


def open_table_cache(binding: Mapping[str, Any]) -> TableCache | None:
    """Return the node's cache for the files of a serialized binding, or None if it has none."""
    if TABLE_CACHE not in binding:
        return None
    return partial(_read_tables, DatasetCache(**binding[TABLE_CACHE]))


def open_feature_cache(binding: Mapping[str, Any]) -> FeatureCache | None:
    """Return the node's cache for the embedded columns of a serialized binding, or None if it has none."""
    if TABLE_CACHE not in binding:
        return None
    return FeatureCache(**binding[TABLE_CACHE])


def _read_tables(store: DatasetCache, paths: Sequence[Path], settings: str, parse: Parse) -> list[RawTable]:
    snapshot = _take_snapshot(paths)
    if snapshot is None:  # the reader explains what is wrong with the files
        return parse()
    return _Source(store, paths, settings, parse, snapshot).read_tables()


@final
class _Source:
    """The entries of one call of a reader: its tables, and the text of each numeric column that a run has needed."""

    def __init__(
        self, store: DatasetCache, paths: Sequence[Path], settings: str, parse: Parse, snapshot: _Snapshot
    ) -> None:
        self._store = store
        self._paths = paths
        self._snapshot = snapshot
        self._entry = EntryId(repr([str(path) for path in paths]), snapshot.digest, settings)
        self._parse = parse

    def read_tables(self) -> list[RawTable]:
        """Return the tables, from the cache or else from the reader, and repeat the reader's warnings."""
        stored = self._load(self._entry, _TABLES_DECODER)
        if stored is not None:
            parsed, arrays = stored
            parse_again = cache(self._parse_again)
            return self._unpack(parsed, arrays, lambda index, name: partial(_spell_numbers, parse_again, index, name))

        with collect_warnings() as texts:
            tables = self._parse()

        arrays = []
        parsed = _Parsed([pack_table(table, arrays) for table in tables], texts)
        self._save(self._entry, parsed, arrays)
        return self._unpack(parsed, arrays, lambda index, name: _get_text_reader(tables[index], name))

    def _unpack(
        self, parsed: _Parsed, arrays: list[Array], find_source_text: Callable[[int, str], ReadText]
    ) -> list[RawTable]:
        """Return tables whose numeric columns look for their text in the cache, before they ask the source."""
        for text in parsed.warnings:
            warnings.warn(text, stacklevel=1)

        def find_text(index: int, name: str) -> ReadText:
            entry = self._entry._replace(settings=repr((self._entry.settings, index, name)))
            return partial(self._read_text, entry, find_source_text(index, name))

        remaining = iter(arrays)
        return [unpack_table(table, remaining, partial(find_text, index)) for index, table in enumerate(parsed.tables)]

    def _read_text(self, entry: EntryId, read_from_source: ReadText) -> Sequence[str] | None:
        """Return a numeric column as its file spells it; None if the file has changed and the cache does not have it."""
        stored = self._load(entry, _CELLS_DECODER)
        if stored is not None:
            packed, arrays = stored
            return unpack_cells(packed, iter(arrays))

        text = read_from_source()
        if text is not None:
            arrays = []
            self._save(entry, pack_cells(text, arrays), arrays)
        return text

    def _parse_again(self) -> list[RawTable] | None:
        """Parse the files that the cached tables came from; None if they have changed since."""
        if not self._is_unchanged():
            return None
        with warnings.catch_warnings(action="ignore"):  # they were repeated from the cache
            tables = self._parse()
        return tables if self._is_unchanged() else None

    def _is_unchanged(self) -> bool:
        return _take_snapshot(self._paths) == self._snapshot

    def _load(self, entry: EntryId, decoder: msgspec.msgpack.Decoder[_Header[T]]) -> tuple[T, list[Array]] | None:
        """Return an entry's value and arrays; None if it is missing or damaged."""
        parts = self._store.read(entry)
        try:
            header = decoder.decode(next(parts, b""))
            arrays = [np.frombuffer(part, dtype).copy() for dtype, part in zip(header.dtypes, parts, strict=True)]
        except OSError, DamagedEntry, msgspec.DecodeError, ValueError:
            return None
        return header.value, arrays

    def _save(self, entry: EntryId, value: object, arrays: Sequence[Array]) -> None:
        """Store an entry, unless the files changed while they were parsed: it might then not belong to their digest."""
        if not self._is_unchanged():
            return

        try:
            header = msgspec.msgpack.encode(_Header(value, [array.dtype.str for array in arrays]))
        except UnicodeEncodeError:  # a file's name, or a string in JSON, need not be valid Unicode
            return

        sizes = [len(header), *(array.nbytes for array in arrays)]
        self._store.write(entry, chain([header], (array.tobytes() for array in arrays)), sizes)


def _get_text_reader(table: RawTable, name: str) -> ReadText:
    cells = table.columns[name]
    assert isinstance(cells, NumberCells)
    return cells.read_source_text


def _spell_numbers(parse: Callable[[], list[RawTable] | None], index: int, name: str) -> Sequence[str] | None:
    """Return the text of a numeric column in one of the tables that ``parse`` returns."""
    tables = parse()
    return None if tables is None else _get_text_reader(tables[index], name)()


def _take_snapshot(paths: Sequence[Path]) -> _Snapshot | None:
    """Hash files and folders; None if one cannot be read, or is no regular file."""
    digests = []
    versions = []
    try:
        for file in chain.from_iterable(map(_list_files, paths)):
            if not file.is_file():
                return None

            versions.append(read_file_version(file))
            with open_shared(file) as stream:
                digests.append((str(file), hashlib.file_digest(stream, "sha256").hexdigest()))
    except OSError:
        return None

    return _Snapshot(hashlib.sha256(ascii(digests).encode()).hexdigest(), versions)


def _list_files(path: Path) -> Iterator[Path]:
    """Yield a file, or all files below a folder, including those in linked folders."""
    if not path.is_dir():
        yield path
        return

    for child in sorted(path.iterdir()):
        if not is_desktop_file(child.name):
            yield from _list_files(child)
