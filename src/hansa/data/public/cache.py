"""Find a public data set in the user's folder or in the cache, and fill the cache."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from hansa.core.folder_digests import hash_file
from hansa.core.user_folders import get_default_cache
from hansa.data.public.catalogue import DATA_SETS, PublicDataSet
from hansa.data.public.download import fetch
from hansa.data.public.unpacking import is_packed, unpack
from hansa.errors import DataError, nearest

_CHECKSUMS: Final = ".checksums.json"
_SEARCHED_FOLDERS: Final = ("*/", "*/*/")


def locate(name: str, folder: str | os.PathLike[str] | None = None) -> Path:
    """Return a folder that holds the unpacked files of a public data set, under the names that its source gives them.

    The cache is the folder ``HANSA_CACHE``, by default ``hansa`` in ``XDG_CACHE_HOME`` or in ``~/.cache``, and on Windows
    ``hansa/cache`` in ``%LOCALAPPDATA%``. An entry appears there only when it is complete, and one that has changed since is made again.

    Args:
        name: a key of ``DATA_SETS``, such as ``"telco-churn"``.
        folder: your own copy, packed or unpacked: a folder or an archive. Then nothing is downloaded, and nothing is
            written there, because archives are unpacked into the cache. Without it, the files come from their public
            source once, and must have the checksums in ``DATA_SETS``.

    Raises:
        DataError: the name is unknown, ``folder`` lacks the files, or the download failed.
    """
    if name not in DATA_SETS:
        raise DataError(f"unknown public data set {name!r}; {nearest(name, DATA_SETS)}")

    if folder is None:
        return _locate_download(name, DATA_SETS[name])
    return _locate_copy(name, DATA_SETS[name], Path(folder).expanduser())


def get_cache_folder() -> Path:
    """Return the folder of downloaded and unpacked data sets."""
    if cache := os.environ.get("HANSA_CACHE"):
        return Path(cache).expanduser()
    return get_default_cache()


def _locate_download(name: str, data_set: PublicDataSet) -> Path:
    remedy = (
        f"Get {_describe_files(data_set)} from {data_set.homepage}, and name the folder that holds them:"
        f" as an example's argument, with hansa benchmark --data FOLDER, or with locate({name!r}, FOLDER)"
    )
    if not data_set.downloads:
        raise DataError(f"{data_set.title} cannot be downloaded automatically. {remedy}")

    def fetch_all(scratch: Path) -> list[Path]:
        return [fetch(download, scratch) for download in data_set.downloads]

    try:
        return _fill_cache(name, data_set, [download.checksum for download in data_set.downloads], fetch_all)
    except DataError as error:
        raise DataError(f"{data_set.title}: {error}. {remedy}") from None


def _locate_copy(name: str, data_set: PublicDataSet, copy: Path) -> Path:
    if not copy.exists():
        raise DataError(f"the folder {copy} does not exist; name a copy of {data_set.title}, or none to download it")

    if copy.is_file():
        files = [copy]
    else:
        # A folder of many data sets may have one for each name.
        if (copy / name).is_dir():
            copy = copy / name

        # Unpacking by hand usually leaves the files in a folder of the archive's own.
        subfolders = [path for pattern in _SEARCHED_FOLDERS for path in sorted(copy.glob(pattern))]
        for candidate in (copy, *subfolders):
            if _is_complete(candidate, data_set):
                return candidate

        patterns = _list_patterns(data_set)
        files = [
            path
            for path in sorted(copy.iterdir())
            if path.is_file() and (is_packed(path.name) or any(path.match(pattern) for pattern in patterns))
        ]

    try:
        return _fill_cache(name, data_set, [path.name + hash_file(path) for path in files], lambda _: files)
    except (DataError, OSError) as error:
        raise DataError(
            f"{data_set.title} cannot be read from {copy}: {error}. It needs {_describe_files(data_set)},"
            f" packed or unpacked, from {data_set.homepage}"
        ) from None


def _fill_cache(
    name: str, data_set: PublicDataSet, origins: Sequence[str], get_files: Callable[[Path], list[Path]]
) -> Path:
    """Return the cache's entry for the files that ``origins`` identify, after making it if necessary.

    ``get_files`` returns the files to unpack, and may write them into the temporary folder that it receives.
    """
    patterns = _list_patterns(data_set)
    key = hashlib.sha256(json.dumps([origins, patterns]).encode()).hexdigest()[:16]
    cache = get_cache_folder()
    entry = cache / f"{name}-{key}"
    if _is_intact(entry):
        return entry

    try:
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".partial-", dir=cache) as scratch:
            unpacked = Path(scratch) / "unpacked"
            unpacked.mkdir()
            for path in get_files(Path(scratch)):
                unpack(path, patterns, unpacked)
            if not _is_complete(unpacked, data_set):
                raise DataError("the files are missing")

            _record_checksums(unpacked)
            _publish(unpacked, entry)
    except OSError as error:
        raise DataError(f"the cache {cache} cannot be written ({error}); set HANSA_CACHE to another folder") from None

    return entry


def _publish(unpacked: Path, entry: Path) -> None:
    """Rename ``unpacked`` to ``entry``, unless another process has made that entry in the meantime."""
    if entry.exists() and not _is_intact(entry):
        shutil.rmtree(entry, ignore_errors=True)

    try:
        unpacked.rename(entry)
    except OSError:
        if not _is_intact(entry):
            raise


def _record_checksums(folder: Path) -> None:
    checksums = {path.relative_to(folder).as_posix(): hash_file(path) for path in folder.rglob("*") if path.is_file()}
    (folder / _CHECKSUMS).write_text(json.dumps(checksums), encoding="utf-8")


def _is_intact(entry: Path) -> bool:
    try:
        checksums = json.loads((entry / _CHECKSUMS).read_text(encoding="utf-8"))
        return all(hash_file(entry / name) == checksum for name, checksum in checksums.items())
    except OSError, ValueError:
        return False


def _is_complete(folder: Path, data_set: PublicDataSet) -> bool:
    return any(all(any(folder.glob(pattern)) for pattern in layout) for layout in data_set.layouts)


def _list_patterns(data_set: PublicDataSet) -> list[str]:
    return [pattern for layout in (*data_set.layouts, data_set.optional) for pattern in layout]


def _describe_files(data_set: PublicDataSet) -> str:
    return ", or ".join(" and ".join(layout) for layout in data_set.layouts)
