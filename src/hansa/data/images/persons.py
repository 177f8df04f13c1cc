"""Decides whose image a file is, from its DICOM patient ID or from the subfolder of its class folder."""

from __future__ import annotations

import re
import warnings
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

_CONTAINER: Final = re.compile(
    r"((images?|imgs?|pictures?|pics|photos?|scans?|slices|x-?rays?|files|data|raw|originals?|processed|resized|cropped"
    r"|exports?|all|patients|subjects|cases|png|jpe?g|tiff?|dicom|dcm|frontal|lateral|train|training|val|valid"
    r"|validation|test|testing|(batch|part|chunk)[ _-]?\d+)([ _-]|$))*"
)
"""The names of folders that say what the files are, and not whose. With a number, as in ``scan_7``, most may be a person."""
_PLACEHOLDER: Final = re.compile(r"anon|anonymous|anonymi[sz]ed|de-?identified|removed|unknown|none|n/a|no ?id|\W*")
"""What anonymizers write in place of every patient's ID."""
_PERSON_FOLDER: Final = re.compile(
    r"(patient|subject|person|case)(?!s)[\w -]*\d[\w-]*|(sub|pat|pt|pid|id|p)[ _-]?\d[\w-]*"
)
"""The names of folders that say by themselves that they hold one person's files."""
_MAX_CATEGORIES: Final = 4


def find_persons(
    labels: Sequence[str], subfolders: Sequence[str], patients: Sequence[str], *, is_private: bool
) -> list[str]:
    """Return each image's person, or an empty string. The class is no part of the name, since a person may have several.

    Args:
        labels, subfolders, patients: each image's class, its folder below that class, and its patient ID.
        is_private: whether the run has DP, under which no file may decide the person of another.
    """
    patients = ["" if _PLACEHOLDER.fullmatch(patient.lower()) else patient for patient in patients]
    levels = [_list_levels(subfolder, label) for subfolder, label in zip(subfolders, labels, strict=True)]
    if is_private:
        return [patient or folder for patient, folder in zip(patients, _get_outermost(levels), strict=True)]

    if len(set(patients) - {""}) == 1 and _are_categories(patients, labels):
        warnings.warn(
            "the DICOM files of all classes have one patient ID, so it is not taken as a person", stacklevel=2
        )
        patients = [""] * len(patients)

    while not all(patients) and _are_categories(_get_outermost(levels), labels):
        warnings.warn(
            "the classes share a few subfolders, as they would for scanners or years, so these are not taken as"
            " persons; if they are persons, give each a name of their own",
            stacklevel=2,
        )
        levels = [names[1:] for names in levels]

    # An exported PNG file belongs to the patient whose DICOM files share its subfolder.
    folders = _get_outermost(levels)
    owners = {folder: min(ids) for folder, ids in _collect(folders, patients).items() if len(ids) == 1}
    return [patient or owners.get(folder, folder) for patient, folder in zip(patients, folders, strict=True)]


def find_person_folder(folders: Sequence[str]) -> str:
    """Return the innermost of a file's folders that is named after a person; empty if none is.

    Below a table of labels, a folder may as well be a class or a part of an archive, so only its name can tell.

    >>> find_person_folder(["train", "patient00017", "study2"]), find_person_folder(["images_001", "cats"])
    ('patient00017', '')
    """
    return next((name for name in reversed(folders) if _PERSON_FOLDER.fullmatch(name.lower())), "")


def _list_levels(subfolder: str, label: str) -> list[str]:
    """Return the parts of a path that may name a person.

    >>> _list_levels("Ill_images/batch 2/p7/png", "ill")
    ['p7']
    """
    # Archives often repeat the class's name. A number that equals it is more likely a patient's.
    class_name = "" if label.isdigit() else label.lower()
    names = subfolder.split("/")
    return [name for name in names if not _CONTAINER.fullmatch(_remove_word(name.lower(), class_name))]


def _remove_word(name: str, word: str) -> str:
    return re.sub(rf"(^|[ _-]){re.escape(word)}([ _-]|$)", " ", name).strip()


def _get_outermost(levels: Sequence[Sequence[str]]) -> list[str]:
    return [names[0] if names else "" for names in levels]


def _are_categories(names: Sequence[str], labels: Sequence[str]) -> bool:
    """Return whether there are only a few names, each of which occurs under several classes."""
    classes_by_name = _collect(names, labels)
    are_few = 0 < len(classes_by_name) <= _MAX_CATEGORIES
    return are_few and all(len(classes) > 1 for classes in classes_by_name.values())


def _collect(keys: Sequence[str], values: Sequence[str]) -> dict[str, set[str]]:
    """Return the values of each key, without empty keys and values."""
    collected = defaultdict(set)
    for key, value in zip(keys, values, strict=True):
        if key and value:
            collected[key].add(value)
    return collected
