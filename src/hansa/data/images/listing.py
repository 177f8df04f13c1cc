"""Lists a folder of images of the form ``[train|val/]CLASS/[SUBFOLDER/]FILE``, and accounts for every other file."""

from __future__ import annotations

import os
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, final
from unicodedata import normalize

from hansa.core.escaping import printable
from hansa.core.platforms import is_desktop_file, open_shared
from hansa.core.plurals import format_count
from hansa.data.images.dicom import is_dicom
from hansa.data.images.limits import VOLUME, InaccessibleImageError
from hansa.data.images.persons import find_person_folder, find_persons
from hansa.errors import DataError

PILLOW_SUFFIXES: Final = (
    ".jpg",
    ".jpeg",
    ".jfif",
    ".png",
    ".bmp",
    ".gif",
    ".tif",
    ".tiff",
    ".webp",
    ".ppm",
    ".pgm",
    ".avif",
)
IMAGE_SUFFIXES: Final = (*PILLOW_SUFFIXES, ".dcm", ".dicom")
_VOLUME_SUFFIXES: Final = (".nii", ".nii.gz", ".nrrd", ".mha", ".mhd", ".mgz")
_LITTER_FOLDERS: Final = (
    "__MACOSX",
    "@eaDir",
    "__pycache__",
    "lost+found",
    "System Volume Information",
    "$RECYCLE.BIN",
)
_LITTER_FILES: Final = ("thumbs.db", "ehthumbs.db", "desktop.ini", "dicomdir", "icon\r")
_TRAIN: Final = ("train", "training")
_TEST: Final = ("val", "valid", "validation", "test", "testing")
_MAX_NAMED_FILES: Final = 20


class SkippedFile(NamedTuple):
    """A file that is not used. Only the data's owner may see its path.

    Args:
        path: relative to the listed folder.
        reason: a clause that names no file.
        label: the class whose folder holds the file, if any.
        is_unreadable: whether the file is an image that would have been used.
        is_inaccessible: whether this machine lacks the codec or the permission to read the file, or the folder.
    """

    path: str
    reason: str
    label: str = ""
    is_unreadable: bool = False
    is_inaccessible: bool = False


@final
@dataclass(frozen=True, kw_only=True)
class ImageListing:
    """The images of a folder whose headers are sound, sorted by set, class and path.

    Args:
        folder: the listed folder.
        paths: relative to the folder, with forward slashes. Those of a test folder elsewhere are absolute.
        labels: each image's class; None if there are no class folders.
        subfolders: each image's folder below its class folder, or an empty string.
        persons: each image's person, or its path if it has none; None if no image has one and the run has no DP.
        private_persons: each image's person or path as DP needs it, where no file decides the person of another.
        n_training_persons: the number of such persons outside the test set, counting unreadable images too.
        is_test: whether each image is in the predefined test set; None if there is no such set.
        classes: the sorted names of the class folders, including empty ones.
        skipped: the other files, apart from those that operating systems leave behind.
    """

    folder: Path
    paths: tuple[str, ...]
    labels: tuple[str, ...] | None
    subfolders: tuple[str, ...]
    persons: tuple[str, ...] | None
    private_persons: tuple[str, ...] = ()
    n_training_persons: int = 0
    is_test: tuple[bool, ...] | None
    classes: tuple[str, ...]
    skipped: tuple[SkippedFile, ...]


class FoundFile(NamedTuple):
    """A file's place in a folder, as in :class:`ImageListing`."""

    path: str
    label: str
    subfolder: str
    is_test: bool


class Layout(NamedTuple):
    """The files of the training and test sets, the sorted class folders, and the folders that cannot be listed."""

    files: list[FoundFile]
    classes: tuple[str, ...]
    has_test: bool
    unlisted: list[SkippedFile]


class Header(NamedTuple):
    """What a file's header shows: its patient ID if it has one, or else why the image cannot be read."""

    patient: str = ""
    fault: str = ""
    is_inaccessible: bool = False


def inspect_file(path: str | Path) -> Header:
    """Read an image's header, without decoding it where the format allows that."""
    from hansa.data.images.decoding import inspect_image  # a reader of tables should not import Pillow

    try:
        return Header(patient=inspect_image(path))
    except DataError as error:
        return Header(fault=str(error), is_inaccessible=isinstance(error, InaccessibleImageError))


def list_images(
    folder: str | Path, *, test: str | Path = "", labelled: bool = True, is_private: bool = False
) -> ImageListing:
    """List a folder's images from their headers. Pass the result to :func:`report_listing` to tell the owner.

    Args:
        folder: the folder.
        test: a folder of test images elsewhere.
        labelled: False lists the images at every depth without classes or sets, as a prediction needs them.
        is_private: whether the run has DP, under which no file may decide how another is read.

    Raises:
        DataError: a folder does not exist, or only one of the two sets has class folders.
    """
    folder = Path(folder)
    layout = find_files(folder, test, labelled=labelled)
    is_image = {file: is_image_file(folder / file.path) for file in layout.files}
    has_labels = bool(layout.classes) if is_private else _has_labels([file for file in is_image if is_image[file]])

    patients: dict[FoundFile, str] = {}
    unreadable = []
    skipped = list(layout.unlisted)
    for file in layout.files:
        if not is_image[file]:
            is_volume = file.path.lower().endswith(_VOLUME_SUFFIXES)
            reason = VOLUME if is_volume else "the file is not an image of a supported format"
            skipped.append(SkippedFile(file.path, reason, file.label))
        elif has_labels and not file.label:
            skipped.append(SkippedFile(file.path, "the image is outside the class subfolders"))
        else:
            header = inspect_file(folder / file.path)
            if header.fault:
                skipped.append(
                    SkippedFile(
                        file.path, header.fault, file.label, is_unreadable=True, is_inaccessible=header.is_inaccessible
                    )
                )
                unreadable.append(file)
            else:
                patients[file] = header.patient

    if labelled:
        skipped += _list_outside_sets(folder, test)

    paths = tuple(file.path for file in patients)
    labels = tuple(file.label for file in patients)
    subfolders = tuple(file.subfolder for file in patients)
    known_persons = find_persons(labels, subfolders, list(patients.values()), is_private=is_private)
    persons = tuple(person or path for person, path in zip(known_persons, paths, strict=True))
    private_persons = _find_private_persons(patients | dict.fromkeys(unreadable, ""))
    return ImageListing(
        folder=folder,
        paths=paths,
        labels=labels if has_labels else None,
        subfolders=subfolders,
        persons=persons if is_private or any(known_persons) else None,
        private_persons=tuple(private_persons[file] for file in patients),
        n_training_persons=len({person for file, person in private_persons.items() if not file.is_test}),
        is_test=tuple(file.is_test for file in patients) if layout.has_test else None,
        classes=layout.classes if has_labels else (),
        skipped=tuple(skipped),
    )


def _find_private_persons(patients: Mapping[FoundFile, str]) -> dict[FoundFile, str]:
    """Return each file's person under DP, or else its path, given its patient ID."""
    labels = [file.label for file in patients]
    subfolders = [file.subfolder for file in patients]
    persons = find_persons(labels, subfolders, list(patients.values()), is_private=True)
    return {file: person or file.path for file, person in zip(patients, persons, strict=True)}


def find_listed_persons(paths: Sequence[str], folder: Path, *, is_private: bool) -> list[str]:
    """Return the person of each file that a table in ``folder`` names; an empty string if it has none, or is no image."""
    rows = [row for row, path in enumerate(paths) if os.path.isfile(path) and is_image_file(Path(path))]
    patients = [inspect_file(paths[row]).patient for row in rows]
    subfolders = [find_person_folder(Path(paths[row]).parts[len(folder.parts) : -1]) for row in rows]

    # The table has the classes, so for the rules on class folders, each image is a class of its own.
    image_persons = find_persons(list(map(str, rows)), subfolders, patients, is_private=is_private)

    persons = [""] * len(paths)
    for row, person in zip(rows, image_persons, strict=True):
        persons[row] = person
    return persons


def report_listing(listing: ImageListing, *, is_private: bool) -> None:
    """Tell the owner what is left out. File names appear only in warnings, which stay on the owner's machine.

    Raises:
        DataError: an image or a folder is inaccessible, a set has no image, or unreadable files leave a single class.
            Under DP these are warnings, because one file could decide them.
    """
    # A scanner's images share their compression, so skipping them would bias the data, unlike skipping a damaged file.
    inaccessible = next((file for file in listing.skipped if file.is_inaccessible), None)
    if inaccessible is not None and not is_private:
        raise DataError(f"{listing.folder}: cannot read {printable(inaccessible.path)}: {inaccessible.reason}")

    warn_of_skipped(listing.folder, listing.skipped)
    _warn_of_shared_persons(listing)

    remaining = set(listing.labels or ())
    lost = [file for file in listing.skipped if file.label in listing.classes and file.label not in remaining]
    for label in sorted({file.label for file in lost}):
        warnings.warn(f"{listing.folder}: the class '{printable(label)}' is left without any image", stacklevel=2)

    lost_images = [file for file in lost if file.is_unreadable or file.reason == VOLUME]
    if not listing.paths:
        problem = f"{listing.folder} has no readable images ({', '.join(IMAGE_SUFFIXES)})"
    elif listing.is_test is not None and len(set(listing.is_test)) == 1:
        empty_set = "training" if listing.is_test[0] else "test"
        problem = f"the {empty_set} folder of {listing.folder} has no readable images"
    elif lost_images and len(remaining) == 1:
        problem = f"{listing.folder} has readable images of only one class; in another, {lost_images[0].reason}"
    else:
        return

    if not is_private:
        raise DataError(problem)
    warnings.warn(problem, stacklevel=2)


def warn_of_skipped(folder: Path, skipped: Sequence[SkippedFile]) -> None:
    """Issue one warning for each reason, which counts and names the files."""
    by_reason = defaultdict(list)
    for file in skipped:
        by_reason[file.reason].append(file)

    for reason, files in by_reason.items():
        count = format_count(len(files), "unreadable image" if files[0].is_unreadable else "file")
        names = ", ".join(printable(file.path) for file in files[:_MAX_NAMED_FILES])
        if len(files) > _MAX_NAMED_FILES:
            names += f" and {len(files) - _MAX_NAMED_FILES:,} more"
        warnings.warn(f"{folder}: skipping {count} ({reason}): {names}", stacklevel=2)


def _warn_of_shared_persons(listing: ImageListing) -> None:
    if listing.persons is None or listing.is_test is None:
        return

    sides = set(zip(listing.persons, listing.is_test, strict=True))
    shared = sorted(person for person, is_test in sides if is_test and (person, False) in sides)
    if shared:
        warnings.warn(
            f"{listing.folder}: the training and test folders share {format_count(len(shared), 'person')}, such as"
            f" '{printable(shared[0])}', so the test metrics may be too good; keep each person in one of them",
            stacklevel=2,
        )


def is_image_file(path: Path) -> bool:
    """Return whether a file has an image's suffix, or is DICOM under any other name."""
    if path.name.lower().endswith(IMAGE_SUFFIXES):
        return True
    if not os.path.isfile(path):
        return False

    try:
        with open_shared(path) as file:
            return is_dicom(file)
    except OSError:
        return False


def _has_labels(images: Sequence[FoundFile]) -> bool:
    labelled_sets = {file.is_test for file in images if file.label}
    if labelled_sets and labelled_sets != {file.is_test for file in images}:
        raise DataError("only one of the training and test folders has class subfolders")
    return bool(labelled_sets)


def find_files(folder: Path, test: str | Path = "", *, labelled: bool = True) -> Layout:
    """Find the files of a folder's sets without opening any. The arguments are those of :func:`list_images`."""
    sets = _find_sets(folder, test)
    unlisted = []

    def note_unlisted(error: OSError) -> None:
        path = Path(error.filename)
        path = path.relative_to(folder) if path.is_relative_to(folder) else path
        reason = f"it is a folder that cannot be listed ({error.strerror}); allow reading it, or move it away"
        unlisted.append(SkippedFile(path.as_posix(), reason, is_inaccessible=True))

    if not labelled:
        found = _walk(folder, on_error=note_unlisted)
        files = [FoundFile("/".join(parts), "", "/".join(parts[:-1]), is_test=False) for parts in found]
        return Layout(files, (), has_test=False, unlisted=unlisted)

    files = []
    classes: set[str] = set()
    for index, root in enumerate(sets):
        # macOS stores accents decomposed, so names are normalized.
        classes.update(normalize("NFC", path.name) for path in list_subfolders(root))
        prefix = root.relative_to(folder) if root.is_relative_to(folder) else root.absolute()
        for parts in _walk(root, on_error=note_unlisted):
            label, _, subfolder = normalize("NFC", "/".join(parts[:-1])).partition("/")
            files.append(FoundFile(prefix.joinpath(*parts).as_posix(), label, subfolder, is_test=index > 0))

    return Layout(files, tuple(sorted(classes)), has_test=len(sets) > 1, unlisted=unlisted)


def _find_sets(root: Path, test: str | Path) -> list[Path]:
    """Return the folder of the training set, followed by that of the test set if there is one."""
    subfolders = {path.name.lower(): path for path in list_subfolders(root)}
    train = _find_first(subfolders, _TRAIN)

    # A subfolder "train" may be a class, as among vehicles. It then holds images directly, and has other classes beside it.
    has_only_set_names = set(subfolders) <= {*_TRAIN, *_TEST}
    if train is not None and (has_only_set_names or list_subfolders(train)):
        default_test = _find_first(subfolders, _TEST)
    else:
        train = root
        default_test = None

    test_folder = Path(test) if test else default_test
    return [train] if test_folder is None else [train, test_folder]


def list_set_folders(root: Path) -> list[Path]:
    """Return the folder of the training set, followed by those of all validation and test sets."""
    train = _find_sets(root, "")[0]
    if train == root:
        return [root]
    return [train, *(path for path in list_subfolders(root) if path.name.lower() in _TEST)]


def _list_outside_sets(root: Path, test: str | Path) -> list[SkippedFile]:
    """Return the files beside the two sets, such as those of ``test`` if there is also ``val``."""
    sets = _find_sets(root, test)
    if root in sets:
        return []

    reason = f"only the folders {' and '.join(path.name for path in sets)} are read"
    used = frozenset(path.resolve() for path in sets)
    return [SkippedFile("/".join(parts), reason) for parts in _walk(root, used)]


def _find_first(subfolders: Mapping[str, Path], names: Sequence[str]) -> Path | None:
    return next((subfolders[name] for name in names if name in subfolders), None)


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name in _LITTER_FOLDERS or is_desktop_file(name)


def list_subfolders(folder: Path) -> list[Path]:
    """Return a folder's subfolders that are not hidden, sorted."""
    if not folder.is_dir():
        raise DataError(f"the folder {folder} does not exist")
    return sorted(path for path in folder.iterdir() if not _is_hidden(path.name) and path.is_dir())


def _walk(
    folder: Path, excluded: frozenset[Path] = frozenset(), on_error: Callable[[OSError], None] | None = None
) -> Iterator[tuple[str, ...]]:
    """Yield the parts of each file's relative path: a folder's own files in sorted order, and then its subfolders'."""
    # Links are followed, but one to an enclosing folder would repeat every file.
    resolved = folder.resolve()
    if resolved in excluded:
        return

    _, subfolders, names = next(os.walk(folder, onerror=on_error), ("", [], []))
    for name in sorted(names):
        if not (_is_hidden(name) or name.lower() in _LITTER_FILES or name.endswith(":Zone.Identifier")):
            yield (name,)

    for name in sorted(subfolders):
        if not _is_hidden(name):
            yield from ((name, *parts) for parts in _walk(folder / name, excluded | {resolved}, on_error))
