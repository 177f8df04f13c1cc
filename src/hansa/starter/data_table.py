"""The sites' tables that a user named, and the ``[data]`` table by which a plan finds them again."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

from hansa.config.file_patterns import match_tables
from hansa.config.source_strings import TABLE_SCHEMES, add_scheme, find_scheme, split_path, split_source
from hansa.data.readers.formats.files import expand_glob
from hansa.errors import DataError
from hansa.plan import DataSpec
from hansa.plan.preparation import OPTIONS

STAND_IN_SITES: Final = 3
"""The number of parties among which a simulation divides a single table."""


class Located(NamedTuple):
    """Each site's source by its name, the plan's ``[data]`` table, and the modelling options that the user's source had."""

    sources: Mapping[str, Any]
    data: dict[str, Any]
    options: dict[str, str]


def locate_tables(given: Sequence[str], folder: Path) -> Located:
    """Find the tables of a source, or of several paths, for a plan that is written into ``folder``.

    Raises:
        ConfigError: a file does not exist, or the source is no table or holds a password.
    """
    source = add_scheme(given[0])
    scheme, location, query = split_source(source if ":" in source[2:] else f"csv:{source}")
    if scheme not in TABLE_SCHEMES:
        raise DataError(f"a starter plan needs tables, such as 'sites/*.csv', but {scheme}: is no table format")
    DataSpec(source)  # rejects a password

    options = {key: value for key, value in parse_qsl(query) if key in (*OPTIONS, "target")}
    reading = "&".join(entry for entry in query.split("&") if entry.partition("=")[0] not in options)
    suffix = f"?{reading}" if reading else ""

    prefix, pattern = split_path(scheme, location)
    paths = [path for text in (pattern, *given[1:]) if text for path in expand_glob(text, scheme)]
    if len(given) > 1:  # a shell has probably expanded this pattern
        pattern = str(paths[0].with_name(f"*{paths[0].suffix}"))
    if paths and ":" not in source[2:]:
        scheme = find_scheme(paths[0].name) or scheme

    start = f"{scheme}:{prefix}"
    data: dict[str, Any] = {"source": f"{start}{_relate(pattern, folder)}{suffix}"}
    if len(given) > 1 and set(match_tables(pattern)) != set(paths):
        sites = {
            name: {"path": _relate(str(path), folder)} for name, path in zip(_name_sites(paths), paths, strict=True)
        }
        data = {"source": f"{start}{suffix}", "sites": sites}
    elif len(paths) <= 1 and "party" not in dict(parse_qsl(reading)):
        data |= {"partition": "iid", "parties": STAND_IN_SITES}

    sources = {name: f"{start}{path}{suffix}" for name, path in zip(_name_sites(paths), paths, strict=True)}
    return Located(sources or {"site-1": data["source"]}, data, options)


def _relate(path: str, folder: Path) -> str:
    """Return a relative path as seen from the plan's folder."""
    if not path or os.path.isabs(path):
        return path
    return Path(os.path.relpath(path, folder.resolve())).as_posix()


def _name_sites(paths: Sequence[Path]) -> list[str]:
    """Name the sites after their files, or else after their folders."""
    for names in ([path.name.partition(".")[0] for path in paths], [path.absolute().parent.name for path in paths]):
        if len(set(names)) == len(paths):
            return names
    return [f"site-{index + 1}" for index in range(len(paths))]
