"""Folders of the form ``[train|val|test/]CLASS/FILE``, and folders of images without classes. Each file is an example."""

from __future__ import annotations

import logging
import os
import re
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.data.images.listing import find_files, is_image_file, list_set_folders, list_subfolders
from hansa.data.shares.divisible import OWN_DIVISION, Divisible, ExampleSet, Rows
from hansa.errors import DataError

_ANNOTATION_FOLDER: Final = re.compile(r"(.*[_-])?(annotation|ground_truth|gt|label|mask|seg|segmentation)s?(tr)?")
_IMAGE_FOLDER: Final = re.compile(r"(.*[_-])?(data|frame|image|img|input|jpegimage|scan|volume)s?(tr)?")
"""Match the lowercase names of two folders whose files come in pairs. nnU-Net calls them imagesTr and labelsTr."""

_log = logging.getLogger(__name__)


class _Listing(NamedTuple):
    """The class folders and the files of one set, relative to the data set's folder."""

    folders: list[Path]
    files: list[Path]


def open_folder(root: Path) -> Divisible:
    """List a folder's examples, without opening a file that is in a class folder.

    Raises:
        DataError: its files are not one example each.
    """
    sets = []
    listings = []
    for folder in list_set_folders(root):
        prefix = folder.relative_to(root)
        classes = [path.name for path in list_subfolders(folder)]
        files = [Path(file.path) for file in find_files(folder, labelled=False).files]
        _check_layout(folder, classes, files)

        labels = None
        if classes:
            files = [file for file in files if len(file.parts) > 1]
            labels = np.array([file.parts[0] for file in files])
        else:
            files = [file for file in files if is_image_file(folder / file)]

        sets.append(ExampleSet(str(folder), len(files), labels))
        listings.append(_Listing([prefix / name for name in classes], [prefix / file for file in files]))

    _warn_of_other_files(root, listings)
    return Divisible(sets, partial(_write_share, root, listings))


def _check_layout(folder: Path, classes: Sequence[str], files: Sequence[Path]) -> None:
    # Without a folder of images beside it, "mask" is a class, as it is beside "no_mask".
    paired = [name for name in classes if _ANNOTATION_FOLDER.fullmatch(name.lower())]
    if paired and any(_IMAGE_FOLDER.fullmatch(name.lower()) for name in classes):
        raise DataError(
            f"{folder} cannot be partitioned, because the files in '{paired[0]}' would be separated from those that they"
            f" describe; {OWN_DIVISION}"
        )

    has_examples = len(classes) > 1 if classes else any(is_image_file(folder / file) for file in files)
    if not has_examples:
        raise DataError(
            f"{folder} cannot be partitioned, because it has neither a subfolder for each class nor images of its own;"
            f' name such a folder, or one file as in source = "site:data.npz", or {OWN_DIVISION}'
        )


def _warn_of_other_files(root: Path, listings: Sequence[_Listing]) -> None:
    """Name the files that no share gets. One such as a table of labels would describe the other clients' examples."""
    examples = {file.as_posix() for listing in listings for file in listing.files}
    others = [file.path for file in find_files(root, labelled=False).files if file.path not in examples]
    if others:
        count = format_count(len(others), "file")
        _log.warning("%s: no client gets %s outside its examples, such as %s", root, count, printable(others[0]))


def _write_share(root: Path, listings: Sequence[_Listing], rows_by_set: Sequence[Rows], share: Path) -> None:
    for listing, rows in zip(listings, rows_by_set, strict=True):
        if len(np.unique(rows)) < len(rows):
            raise DataError(f"a client's folder cannot hold a file of {root} twice; give each client fewer examples")

        # Loaders number the classes by their folders, so a client that lacks a class needs its empty folder.
        for folder in listing.folders:
            (share / folder).mkdir(parents=True)

        for row in rows.tolist():
            _link_or_copy(root / listing.files[row], share / listing.files[row])


def _link_or_copy(source: Path, target: Path) -> None:
    """Make a hard link if possible. A symbolic one would lead out of the client's sandbox."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source.resolve(), target)
    except OSError:  # as on another file system
        shutil.copyfile(source, target)
