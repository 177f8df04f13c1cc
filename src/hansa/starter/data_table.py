"""Finds the tables that a user passes to ``hansa init``, and builds the plan's ``[data]`` section for them."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from hansa.config.file_patterns import match_paths, match_tables
from hansa.config.source_strings import Source, find_scheme, to_image_table
from hansa.data.images.listing import find_files, is_image_file
from hansa.data.readers.formats.files import expand_glob
from hansa.errors import DataError
from hansa.plan import DataSpec
from hansa.plan.preparation import OPTIONS

STAND_IN_SITES: Final = 3
"""The number of parties among which a simulation divides a single table."""


class Located(NamedTuple):
    """The tables that :func:`locate_tables` has found.

    Args:
        sources: each site's source, by the site's name.
        data: the plan's ``[data]`` section.
        options: the modelling options, such as ``target``, that the user gave in the source's query string.
        folders: the folder of each site's file. Paths in the file's cells are relative to it.
        are_class_folders: whether each site is a folder of images, with a subfolder for each class.
    """

    sources: Mapping[str, Any]
    data: dict[str, Any]
    options: dict[str, str]
    folders: Mapping[str, Path] = {}
    are_class_folders: bool = False


def holds_images(folder: Path) -> bool:
    """Return whether a path is a folder with an image at any depth."""
    if not os.path.isdir(folder):
        return False
    return any(is_image_file(folder / file.path) for file in find_files(folder, labelled=False).files)


def name_image_folders(arguments: Sequence[str]) -> Sequence[str]:
    """Add the scheme ``images:`` to paths that match folders of images and no table.

    Any other source is returned unchanged.
    """
    source = Source.parse(to_image_table(arguments[0]))
    if source.scheme != "images" and len(arguments) == 1:
        return arguments

    matches = arguments if len(arguments) > 1 else match_paths(source.location)
    has_tables = any(map(find_scheme, matches))
    if has_tables or not any(holds_images(Path(match)) for match in matches):
        return arguments

    # A shell's expansion includes the files beside the folders, such as a README.
    first, *others = filter(os.path.isdir, arguments) if len(arguments) > 1 else arguments
    return [to_image_table(first), *others]


def locate_tables(arguments: Sequence[str], folder: Path) -> Located:
    """Find the tables that a source string or a list of paths names.

    Relative paths in the resulting ``[data]`` section start at ``folder``, into which the plan will be written.

    Raises:
        ConfigError: a file does not exist, or the source is no table or holds a password.
    """
    arguments = name_image_folders(arguments)
    given = Source.parse_argument(arguments[0])
    source = replace(given, scheme=given.scheme or "csv")
    if not source.is_table:
        is_folder = source.scheme == "folder"
        problem = f"{source.location} has no images" if is_folder else f"{source.scheme}: is no table format"
        raise DataError(
            f"a starter plan needs tables, such as 'sites/*.csv', or folders of images, such as 'sites/*', but {problem}"
        )
    DataSpec(arguments[0])  # rejects a password

    options = {key: value for key, value in source.options.items() if key in (*OPTIONS, "target", "features")}
    reading = "&".join(entry for entry in source.query.split("&") if entry.partition("=")[0] not in options)
    source = replace(source, query=reading)

    pattern = source.path
    paths = [path for text in (pattern, *arguments[1:]) if text for path in expand_glob(text, source.scheme)]
    if len(arguments) > 1:  # a shell has probably expanded this pattern
        pattern = str(paths[0].with_name(f"*{paths[0].suffix}"))
    if paths and not given.scheme:
        source = replace(source, scheme=find_scheme(paths[0].name) or source.scheme)

    plan_source = source.with_path(relate_path(pattern, folder))
    data: dict[str, Any] = {"source": str(plan_source)}
    if len(arguments) > 1 and _match(pattern, source.scheme) != set(paths):
        sites = {
            name: {"path": relate_path(str(path), folder)} for name, path in zip(name_sites(paths), paths, strict=True)
        }
        data = {"source": str(source.with_path("")), "sites": sites}
    elif len(paths) <= 1 and "party" not in source.options:
        data |= {"partition": "iid", "parties": STAND_IN_SITES}

    sources = {name: source.with_path(str(path)) for name, path in zip(name_sites(paths), paths, strict=True)}
    folders = {name: path.parent for name, path in zip(sources, paths, strict=True)}
    are_class_folders = source.scheme == "images"
    return Located(sources or {"site-1": plan_source}, data, options, folders, are_class_folders)


def _match(pattern: str, scheme: str) -> set[Path]:
    return set(expand_glob(pattern, scheme) if scheme == "images" else match_tables(pattern))


def relate_path(path: str, folder: Path) -> str:
    """Rewrite a relative path so that it starts at the plan's folder. An absolute or empty path is unchanged."""
    if not path or os.path.isabs(path):
        return path
    return Path(os.path.relpath(path, folder.resolve())).as_posix()


def name_sites(paths: Sequence[Path]) -> list[str]:
    """Name the sites after their files. If those names are not distinct, use their folders' names, or else numbers."""
    for names in ([path.name.partition(".")[0] for path in paths], [path.absolute().parent.name for path in paths]):
        if len(set(names)) == len(paths):
            return names
    return [f"site-{index + 1}" for index in range(len(paths))]
