"""Recognizes the columns of a table of labels that name images."""

from __future__ import annotations

import os
import warnings
from collections.abc import Collection, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Final

from hansa.data.images.listing import IMAGE_SUFFIXES, find_listed_persons, is_image_file
from hansa.data.images.lookup import FileFinder
from hansa.data.readers.categorical_columns import FEW_CATEGORIES
from hansa.errors import DataError, join_names
from hansa.starter.site_columns import SiteColumn

_SAMPLE_SIZE: Final = 200
_MAX_PROBED_FILES: Final = 10_000


class ImageColumns:
    """Looks for the files of the sites' columns.

    Args:
        sites: the sites' names.
        folders: the folder of each site's table; the working directory for a site that has none.
    """

    def __init__(self, sites: Sequence[str], folders: Mapping[str, Path]) -> None:
        self._folders = {site: folders.get(site, Path()) for site in sites}
        finders = {folder: FileFinder(folder) for folder in set(self._folders.values())}
        self._finders = {site: finders[folder] for site, folder in self._folders.items()}

    def select(self, columns: Collection[SiteColumn]) -> list[SiteColumn]:
        """Return those columns whose cells name images.

        Raises:
            DataError: some site lacks such a column or its files, so that the plan would lose the images.
        """
        images = [column for column in columns if "string" in column.kinds and self._names_images(column)]

        # A patient's number may be the name of a file too, so numbers count only if nothing else does.
        if not images:
            images = [column for column in columns if column.kinds == {"integer"} and self._names_images(column)]

        for column in images:
            self._require_files(column)
        return images

    def describe_persons(self, column: SiteColumn) -> str:
        """Return how the sites will find the persons of a column's images; empty if they will not."""
        paths = {site: self._find_sample(column, site) for site in column.by_site}
        with warnings.catch_warnings(action="ignore"):  # the rehearsal gives these for all images
            persons = [find_listed_persons(paths[site], self._folders[site], is_private=False) for site in paths]
        if any(chain.from_iterable(persons)):
            return "Split by: the patients in the images' headers or folder names (a person's images stay together)"

        subfolders = {os.path.dirname(path) for site_paths in paths.values() for path in site_paths}
        if len(subfolders) > FEW_CATEGORIES * len(paths):
            warnings.warn(
                f"the images of '{column.name}' are in many subfolders, but the plan knows no patient, so a patient's"
                " images may be both trained and tested on; if the subfolders are patients, add a column patient_id",
                stacklevel=2,
            )
        return ""

    def list_persons(self, column: SiteColumn, site: str) -> list[str]:
        """Return the person of each of a site's rows, as the site will find it. An image without one stands for itself."""
        cells = column.by_site[site].to_list()
        paths = ["" if cell is None else self._finders[site].find(str(cell)) for cell in cells]
        with warnings.catch_warnings(action="ignore"):
            persons = find_listed_persons(paths, self._folders[site], is_private=False)
        return [person or path for person, path in zip(persons, paths, strict=True)]

    def _names_images(self, column: SiteColumn) -> bool:
        """Return whether most cells have an image's suffix, or find an image, at any site."""
        for site in column.by_site:
            cells = _sample(column, site)
            has_suffix = [cell.lower().endswith(IMAGE_SUFFIXES) for cell in cells]
            if 2 * sum(has_suffix) > len(cells):
                return True

            if self._may_name_files(column, site):
                is_image = [
                    os.path.isfile(path) and is_image_file(Path(path)) for path in self._find_sample(column, site)
                ]
                if 2 * sum(is_image) > len(cells):
                    return True
        return False

    def _may_name_files(self, column: SiteColumn, site: str) -> bool:
        """Return whether a search is worthwhile. Most tables have no images, and may be in a very large folder."""
        cells = _sample(column, site)
        folder = self._folders[site]
        if any(os.path.isfile(folder / cell) for cell in cells):
            return True

        # An age or a class may equal a file's name by chance, but it repeats.
        part = column.by_site[site]
        counts = column.site_counts[list(column.by_site).index(site)]
        is_varied = 2 * len(counts) > len(part) if part.kind == "string" else len(counts) == len(part)
        return bool(cells) and is_varied and _has_images_nearby(folder)

    def _require_files(self, column: SiteColumn) -> None:
        remedy = f"to train without the images, add ?drop={column.name} to --data"
        without_column = [site for site in self._folders if site not in column.by_site]
        if without_column:
            raise DataError(f"column '{column.name}' names images, but {join_names(without_column)} lacks it; {remedy}")

        for site in column.by_site:
            paths = self._find_sample(column, site)
            if paths and not any(map(os.path.isfile, paths)):
                raise DataError(
                    f"column '{column.name}' names images, but at {site} no cell matches exactly one file in or below"
                    f" {self._folders[site].absolute()}; put the table beside the images, or {remedy}"
                )

    def _find_sample(self, column: SiteColumn, site: str) -> list[str]:
        return list(map(self._finders[site].find, _sample(column, site)))


def _sample(column: SiteColumn, site: str) -> list[str]:
    """Return distinct cells from all parts of a site's column."""
    cells = list(column.site_counts[list(column.by_site).index(site)])
    return cells[:: 1 + len(cells) // _SAMPLE_SIZE]


def _has_images_nearby(folder: Path) -> bool:
    """Return whether one of the first files of each level below a folder is an image."""
    for pattern in ("*", "*/*", "*/*/*", "*/*/*/*"):
        for index, path in enumerate(islice(folder.glob(pattern), _MAX_PROBED_FILES)):
            # A DICOM file may have no suffix, and must then be opened.
            if path.name.lower().endswith(IMAGE_SUFFIXES) or (index < _SAMPLE_SIZE and is_image_file(path)):
                return True
    return False
