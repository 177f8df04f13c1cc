"""Finds the file that a cell of a table names.

Collections of images come as a folder with a table of labels, and they name their files in different ways. The following
rules are tried in order, and each but the first must leave exactly one file below the table's folder:

1. The cell is a path, which starts at the table's folder.
2. The cell's last parts are the end of a file's path. That covers a bare name, and a path from another machine.
3. The same holds for an image's path without its suffix.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Final, final
from unicodedata import normalize

from hansa.data.images.listing import IMAGE_SUFFIXES, find_files

_MAX_NAME_WORDS: Final = 6
"""A longer cell is a text, for which the folder is not searched, unless it ends with an image's suffix."""


@final
class FileFinder:
    """Finds files below one folder, which it lists only when a cell is no path."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def find(self, cell: str) -> str:
        """Return the path of a cell's file. If there is none, or more than one, the result is a path without a file."""
        path = os.path.join(self._folder, cell)
        if os.path.isfile(path):
            return path

        parts = _split_path(cell)
        is_text = len(cell.split()) > _MAX_NAME_WORDS and not cell.lower().endswith(IMAGE_SUFFIXES)
        if not parts or is_text:
            return path

        files = self._files_by_name.get(parts[-1], ())
        with_whole_name = [file for file in files if _split_path(file)[-1] == parts[-1]]
        match = _find_only_match(parts, with_whole_name or files)
        return path if match is None else os.path.join(self._folder, match)

    @cached_property
    def _files_by_name(self) -> dict[str, list[str]]:
        """The paths of the folder's files, by their names. An image is also listed without its suffix."""
        files = defaultdict(list)
        for file in find_files(self._folder, labelled=False).files if self._folder.is_dir() else ():
            name = _split_path(file.path)[-1]
            files[name].append(file.path)

            stem, suffix = os.path.splitext(name)
            if suffix.lower() in IMAGE_SUFFIXES:
                files[stem].append(file.path)
        return files


def _find_only_match(parts: Sequence[str], paths: Sequence[str]) -> str | None:
    """Return the one of these files whose folders agree with those of a cell, as far as both reach."""
    matches = []
    for path in paths:
        folder_pairs = zip(reversed(parts[:-1]), reversed(_split_path(path)[:-1]), strict=False)
        if all(in_cell == in_path for in_cell, in_path in folder_pairs):
            matches.append(path)
    return matches[0] if len(matches) == 1 else None


def _split_path(text: str) -> list[str]:
    # The table may come from Windows, and macOS stores accents decomposed.
    parts = normalize("NFC", text).replace("\\", "/").split("/")
    return [part for part in parts if part not in ("", ".")]
