"""The files and the serialized form of a machine's bindings.

A plan names no files. The settings file of a node (or of the hub, for the server's own test set) binds names to local
data::

    [data.hearts]
    source = "csv:hearts.csv"
    test = 0.2
    options = { target = "disease" }

A machine sends a binding to its worker as plain data, and adds entries whose keys start with ``@``. The constants below
name them. The worker measures the data when a run is offered (:mod:`.measuring`), and loads it when the run starts
(:mod:`.loading`).
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, unquote_plus

import msgspec

from hansa.config import schema
from hansa.config.file_patterns import iter_folder, match_paths, match_tables
from hansa.config.plan_files import LAZY, resolve_lazy_options, resolve_lazy_source
from hansa.config.source_strings import FILE_OPTIONS, TABLE_SCHEMES, Source
from hansa.core.platforms import FileVersion, read_file_version
from hansa.core.site import SIGNATURE_FOLDER
from hansa.core.table.run_schema import RunSchema
from hansa.data.site.binding import Binding
from hansa.deployment.wire.data_shape import DataShape
from hansa.errors import ConfigError, DataError

REQUEST: Final = "@request"
"""The entry with the plan's :class:`~hansa.data.site.request.DataRequest`, which a worker adds itself."""
SPLIT_SECRET: Final = "@split_secret"  # noqa: S105
"""The entry with the secret of :func:`hansa.data.split_for_unit`."""
ENCODING_ONLY: Final = "@encoding_only"
"""The entry that keeps a plan's source from choosing the target, the weights or the split, because no owner would see it."""
PROGRAMS: Final = "@programs"
"""The entry with the node's ``[programs]`` tables."""
ARCHIVES: Final = "@archives"
"""At a hub, the spool's file for each of the run's pretrained checkpoints, by digest."""
BUNDLE: Final = "@bundle"
"""The entry with the encoding of the run's approved code bundle."""
DRIVER_FOLDER: Final = "@driver_folder"
"""The entry with the driver's working directory, on the node that coordinates a run."""
DECLARED_ONLY: Final = "@declared_only"
"""The entry that makes :func:`.measuring.measure_serialized` reject inferred classes and categories."""
UNAPPROVED: Final = "@unapproved"
"""The entry that marks a review before the run's approval, for which no backbone may run."""
PLAN: Final = "@plan"
"""The entry with a plan's text and the code that it may import, from which a worker derives its request."""
PARTY: Final = "@party"
"""The entry with the role and the name of the party that reads the data, since a plan may have options for each."""
COMPARISON: Final = "@comparison"
"""The entry with the :class:`~hansa.deployment.wire.row_sketches.SketchRequest` for the review of an exact query."""
VERSION_CHECK: Final = "@version_check"
"""The entry with a :class:`~hansa.deployment.wire.data_version.VersionCheck`."""
SCHEMA: Final = "@schema"
"""The entry that asks a worker for the dataset's catalogue entry instead of its shape. It holds that call's options."""
RUN_SCHEMA: Final = "@run_schema"
"""The entry with the run's schema."""
PARTIES_SHAPE: Final = "@parties_shape"
"""The entry with the data owners' common shape."""
SIGNATURE: Final = "@signature"
"""The entry with the folder that records the run's signature."""
EARLIER_SIGNATURE: Final = "@earlier_signature"
"""The entry with that folder of the run whose model this one starts from."""


def make_schema_entries(schema: RunSchema | None) -> dict[str, Any]:
    """Return the entry that makes a worker encode its table by a run's schema; none if the run has no schema."""
    return {} if schema is None else {RUN_SCHEMA: msgspec.to_builtins(schema)}


def make_shape_entries(shape: DataShape | None) -> dict[str, Any]:
    """Return the entry that tells a server how the parties encode their data; none if they have no common shape."""
    if shape is None:
        return {}
    return {PARTIES_SHAPE: msgspec.to_builtins(shape)}


def make_signature_entries(home: Path, run: str, inputs: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of a serialized binding for a run, given the IDs of the runs among its inputs."""
    entries = {SIGNATURE: str(home / SIGNATURE_FOLDER / run)}
    earlier = inputs.get("model") or inputs.get("history") or ""
    if earlier.isalnum():  # anything else is no run ID, and must not become part of a path
        entries[EARLIER_SIGNATURE] = str(home / SIGNATURE_FOLDER / earlier)
    return entries


def read(table: Mapping[str, Any]) -> Binding:
    """Return the binding described by plain data.

    >>> read({"source": "sklearn:iris", "partition": "iid", "parties": 3, "party": 1}).partition
    IID(examples=None)

    Raises:
        ConfigError: the binding is invalid; the message lists every error.
    """
    errors: list[str] = []
    binding = schema.build(Binding, table, "data", lambda path, message: errors.append(f"[{path}] {message}"))
    if not isinstance(binding, Binding):
        raise ConfigError("\n".join(errors))
    return binding


def resolve_paths(binding: Binding, folder: Path) -> Binding:
    """Return the binding with relative paths resolved against ``folder``.

    This covers table and npz files, options that name files, and an hf source that is an existing directory,
    and the paths of lazy sources. Other sources are unchanged.

    >>> resolve_paths(Binding("csv:hearts.csv"), Path("/srv/hansa")).source
    'csv:/srv/hansa/hearts.csv'
    """
    if binding.train:
        binding = replace(binding, train=resolve_paths(Binding(binding.train), folder).source)
    if binding.public:
        binding = replace(binding, public=resolve_paths(Binding(binding.public), folder).source)

    _reject_escape_sequences(binding, folder)

    source = binding.parsed_source
    if source.scheme in LAZY:
        resolved = resolve_lazy_options(source.scheme, binding.options, folder)
        return replace(binding, source=resolve_lazy_source(source, folder).text, options=resolved)

    options = dict(binding.options)
    if binding.linked:
        linked = {name: resolve_paths(table, folder) for name, table in binding.linked.items()}
        options["tables"] = {name: {"source": table.source, "options": table.options} for name, table in linked.items()}

    is_database_url = source.scheme == "sql" and not source.path
    if source.path:
        source = source.with_path(_resolve_path(source.path, folder))
    elif source.scheme == "hf" and (folder / source.location).is_dir():
        source = replace(source, location=str(folder / source.location))

    if source.is_table:
        for key in FILE_OPTIONS:
            if isinstance(options.get(key), str) and options[key]:
                options[key] = str(folder / options[key])
        source = replace(source, query=_resolve_query(source, folder))

    if "?" in source.location and not is_database_url:  # only a URL's password may contain a question mark
        raise DataError(f"{source.location}: a path cannot contain '?', which starts the options; move the file")

    return replace(binding, source=str(source), options=options)


def _reject_escape_sequences(binding: Binding, folder: Path) -> None:
    r"""Reject a Windows path such as ``"D:\fotos"``, which is valid TOML, but has a form feed in place of ``\f``."""
    for _, pattern in _list_patterns(binding):
        if re.search(r"[\b\t\n\f\r]", pattern) and not match_paths(_resolve_path(pattern, folder)):
            raise DataError(
                f"the path {pattern!r} has a backslash, which starts an escape sequence in double quotes: write a"
                " Windows path with forward slashes, or double each backslash"
            )


def _resolve_query(source: Source, folder: Path) -> str:
    """Resolve the file options in a source's query string. Its other entries keep their spelling."""
    decode = unquote if source.scheme == "sql" else unquote_plus  # in SQL, a plus sign is not a space
    entries = []
    for entry in source.query.split("&"):
        key, _, value = entry.partition("=")
        if key in FILE_OPTIONS and value:
            entry = f"{key}={quote(str(folder / decode(value)), safe='')}"
        entries.append(entry)
    return "&".join(entries)


def _resolve_path(rest: str, folder: Path) -> str:
    """Resolve a path, or a glob pattern, against ``folder``."""
    path = folder / rest
    if Path(rest).is_absolute() or not glob.has_magic(rest) or path.is_file():
        return str(path)
    # Escape the folder, so that characters such as [a] in its name are not treated as a pattern.
    return str(Path(glob.escape(str(folder))) / rest)


def missing_files(binding: Binding) -> list[str]:
    """Return the missing files of a binding to tables or npz; for other sources the list is empty.

    Args:
        binding: a binding with absolute paths, see :func:`resolve_paths`.

    >>> missing_files(Binding("csv:/no/such/hearts.csv")), missing_files(Binding("sklearn:iris"))
    (['/no/such/hearts.csv'], [])
    """
    return [pattern for scheme, pattern in _list_patterns(binding) if not _expand_pattern(scheme, pattern)]


def stat_files(binding: Binding) -> list[tuple[str, int, FileVersion]]:
    """Return the path, size and version of each existing file that a binding names."""
    stats = []
    for path in sorted(
        path for scheme, pattern in _list_patterns(binding) for path in _expand_pattern(scheme, pattern)
    ):
        with contextlib.suppress(OSError):
            version = read_file_version(path)
            stats.append((path, version.size, version))
    return stats


def _list_patterns(binding: Binding) -> list[tuple[str, str]]:
    """Return the files, folders or patterns that a binding names, each with its source's scheme."""
    source = binding.parsed_source
    scheme = source.scheme
    path = source.location if scheme in ("folder", "text") else source.path

    patterns = [(scheme, path)] if path else []
    for extra in (binding.train, binding.public):
        if extra:
            patterns += _list_patterns(Binding(extra))
    for linked in binding.linked.values():
        patterns += _list_patterns(linked)

    if source.is_table:
        option_paths = [binding.options.get(key) for key in FILE_OPTIONS]
        option_paths += [value for key, value in parse_qsl(source.query) if key in FILE_OPTIONS]
        patterns += [(scheme, candidate) for candidate in option_paths if isinstance(candidate, str) and candidate]

    return patterns


def _expand_pattern(scheme: str, pattern: str) -> list[str]:
    """Return the paths that a pattern matches. The folder of a table stands for its files, which change without it."""
    if scheme not in TABLE_SCHEMES or scheme == "images":
        return match_paths(pattern)

    files: list[Path] = []
    for table in match_tables(pattern, folders=scheme == "parquet" or os.path.isdir(pattern)):
        files += iter_folder(table) if table.is_dir() else [table]
    return list(map(str, files))


def binds_data(table: Mapping[str, Any]) -> bool:
    """Return whether a serialized binding names a dataset, and does not hold only the entries that a machine adds."""
    return any(not key.startswith("@") for key in table)


def read_serialized(table: Mapping[str, Any]) -> Binding:
    """Like :func:`read`, but ignore the entries that a machine adds."""
    return read({key: value for key, value in table.items() if not key.startswith("@")})
