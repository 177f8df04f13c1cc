"""Find the public data sets that benchmarks and tests read.

``HANSA_PUBLIC_DATA`` names a folder with a subfolder for each data set, and then nothing is downloaded. A subfolder has
the data set's name, optionally followed by a hyphen and a suffix, so Hansa's own cache is such a folder too. Without the
variable, the data sets in ``hansa.data.public.DATA_SETS`` are downloaded into that cache, and the others are missing.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from bench.figure import Unavailable
from hansa.data.public import DATA_SETS, locate
from hansa.errors import DataError

DATA_VARIABLE: Final = "HANSA_PUBLIC_DATA"


def find_data(name: str, file: str = "") -> Path:
    """Return the folder with a data set's unpacked files, or the given file in it.

    Raises:
        Unavailable: the data set or the file is missing, or the download failed.
        DataError: the copy in the named folder is damaged.
    """
    remedy = f"set {DATA_VARIABLE} to a folder that holds {name}/{file}"

    folders: list[Path] = []
    if setting := os.environ.get(DATA_VARIABLE):
        folders = _list_copies(name, Path(setting).expanduser().resolve())
    elif name in DATA_SETS:
        try:
            folders = [locate(name)]
        except DataError as error:
            raise Unavailable(f"{error}. For this benchmark, {remedy}") from None

    for folder in folders:
        if (folder / file).exists():
            return folder / file
    raise Unavailable(f"the data set {name} is missing; {remedy}")


def _list_copies(name: str, root: Path) -> list[Path]:
    """Return the copies of a data set in ``root``. Those that Hansa knows are unpacked into its cache if necessary."""
    copies = [*root.glob(f"{name}/"), *sorted(root.glob(f"{name}-*/"))]
    if name in DATA_SETS:
        return [locate(name, copy) for copy in copies]
    return copies
