"""The ``folder:`` source: images in one subfolder per class, as torchvision's ``ImageFolder`` reads them."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, NamedTuple
from unicodedata import normalize as normalize_unicode

from hansa.config.source_options import describe_recipe
from hansa.core.examples import LocalData
from hansa.data import conversion
from hansa.data.codebook import get_categories
from hansa.data.lazy.parties import LocalDataset
from hansa.data.option_values import Names, import_function, parse_count, parse_list, parse_shape
from hansa.errors import DataError, nearest

Transform = str | Callable[[Any], Any] | None
Files = dict[str, list[str]]
"""The image files by class name; the name is ``_UNLABELLED`` for images without labels."""
_UNLABELLED: Final = ""
_DEFAULT_SIZE: Final = 224

_SUFFIXES: Final = (".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".ppm", ".pgm", ".avif")
_TRAIN: Final = ("train", "training")
_TEST: Final = ("val", "valid", "validation", "test", "testing")
_AUGMENTATIONS: Final = ("crop", "flip")
_NORMALIZATIONS: Final = {"none": ((0.0,), (1.0,)), "imagenet": ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))}
"""The mean and the standard deviation of each preset: one value for all channels, or one per channel."""


class _Folders(NamedTuple):
    """The folder of the training images, and that of the test images if there is one."""

    train: Path
    test: Path | None


def read_folder(
    rest: str,
    *,
    size: str | int | Sequence[int] = _DEFAULT_SIZE,
    channels: str | int = 3,
    normalize: str = "none",
    mean: str | Sequence[float] = (),
    std: str | Sequence[float] = (),
    augment: Names = (),
    transform: Transform = None,
    test_transform: Transform = None,
    test: str = "",
    classes: Names = (),
    codebook: str | Mapping[str, Any] = "",
    codebook_mismatch: str = "error",
    corrupt: str = "skip",
) -> LocalDataset:
    """Read images lazily from a subfolder per class. A sample is ``(x, label)``, with x of shape (channels, height, width).

    Images are rotated as their EXIF tag says, and scaled to [0, 1]. Hidden files and other kinds of file are ignored.
    Without subfolders, a sample is x alone.

    Args:
        rest: the folder. If it has the subfolders ``train`` and ``val`` (or ``test``), these are the two sets.
        size: the side, or height and width. An image is scaled to cover this size, and cropped at its centre.
        channels: 3 for RGB or 1 for greyscale; other images are converted.
        normalize: "none", or "imagenet" for the mean and standard deviation that most pretrained models expect.
        mean, std: your own values instead, one per channel or one for all.
        augment: for training, any of "crop" (random, of 35% to 100% of the area) and "flip" (horizontal).
        transform: replaces size, normalization and augmentation: a function from a PIL image to a tensor, or its name as
            ``package.module:name``.
        test_transform: the same for test images; ``transform`` by default.
        test: a folder of test images elsewhere.
        classes: the class names in label order, so that parties agree even if one lacks a class. By default those of
            the codebook, or else the sorted subfolders, including empty ones.
        codebook: its ``label.categories`` are the classes; a plan's ``[codebook]`` by default.
        codebook_mismatch: "error", or "adjust" to leave out the images of a class that is not listed, with a warning.
        corrupt: "skip" unreadable and truncated files with a warning, or "refuse" them. An image that proves damaged
            only when it is decoded is then read as black, or fails the round.
    """
    from hansa.data.lazy import images

    name = f"folder:{rest}"
    strict = corrupt == "refuse"
    _require_choice("corrupt", corrupt, ("skip", "refuse"))
    _require_choice("codebook_mismatch", codebook_mismatch, ("error", "adjust"))
    has_preprocessing_options = normalize != "none" or mean or std or augment or size != _DEFAULT_SIZE
    if transform is not None and has_preprocessing_options:
        raise DataError(f"{name}: transform replaces size, normalize, mean, std and augment; remove those")

    num_channels = parse_count("channels", channels)
    _require_choice("channels", str(num_channels), ("1", "3"))
    image_size = _parse_size(size)
    means, stds = _parse_moments(normalize, mean, std, num_channels)
    augmentations = parse_list(augment)
    for augmentation in augmentations:
        _require_choice("augment", augmentation, _AUGMENTATIONS)

    user_transform = _resolve_transform(transform)
    user_test_transform = _resolve_transform(test_transform)
    preprocessing = images.Preprocessing(image_size, means, stds)
    for_training = user_transform or replace(preprocessing, augment=augmentations)
    for_testing = user_test_transform or user_transform or preprocessing

    recipe = {
        "size": size,
        "channels": channels,
        "normalize": normalize,
        "mean": mean,
        "std": std,
        "transform": transform,
        "test_transform": test_transform,
    }

    folders = _find_sets(Path(rest), test)
    train_files = _list_images(folders.train, images.is_readable, strict)
    test_files = None if folders.test is None else _list_images(folders.test, images.is_readable, strict)

    declared_classes = parse_list(classes) or get_categories(codebook, "label")
    folder_classes = _list_classes(train_files, test_files, name, allow_case_variants=bool(declared_classes))

    if codebook_mismatch == "adjust" and declared_classes and not parse_list(classes):
        train_files = _drop_unlisted_classes(train_files, declared_classes, name)
        test_files = None if test_files is None else _drop_unlisted_classes(test_files, declared_classes, name)

    # The shape is only stated for labelled images, and is unknown after a user's transform.
    has_labels = bool(folder_classes)
    shape = (num_channels, *image_size) if user_transform is None and has_labels else ()

    # The dataset is built by a function of the classes, so that it can be rebuilt with the union of all parties' classes.
    def open_images(files: Files, class_names: tuple[str, ...], convert: Callable[[Any], Any]) -> LocalData:
        _require_known_classes(files, class_names, name)
        dataset = images.ImageFolder(files, class_names, num_channels, convert, strict)
        return LocalData(lambda: dataset, size=len(dataset), shape=shape)

    def with_classes(class_names: tuple[str, ...]) -> LocalDataset:
        return LocalDataset(
            train=open_images(train_files, class_names, for_training),
            test=None if test_files is None else open_images(test_files, class_names, for_testing),
            name=name,
            classes=class_names,
            with_classes=with_classes,
            unaugmented=open_images(train_files, class_names, for_testing),
            identity=_hash_names(train_files),
            preparation=describe_recipe("folder", recipe),
        )

    dataset = with_classes(declared_classes or folder_classes)
    if declared_classes or not has_labels:
        return dataset
    return replace(dataset, inferred_classes="distinct")


def _resolve_transform(transform: Transform) -> Callable[[Any], Any] | None:
    return import_function("transform", transform) if isinstance(transform, str) else transform


def _drop_unlisted_classes(files: Files, classes: Sequence[str], name: str) -> Files:
    """Return the images without those of other classes than ``classes``, and warn of those."""
    unlisted = [label for label, paths in files.items() if paths and label != _UNLABELLED and label not in classes]
    for label in unlisted:
        warnings.warn(
            f"{name} has the class '{label}', which the codebook does not list; its {len(files[label])} images are left out",
            stacklevel=2,
        )
    return {label: paths for label, paths in files.items() if label not in unlisted}


def _require_known_classes(files: Files, classes: Sequence[str], name: str) -> None:
    for label, paths in files.items():
        if paths and label != _UNLABELLED and label not in classes:
            raise DataError(f"{name} has the class '{label}', which is not in classes; {nearest(label, classes)}")


def _list_classes(train: Files, test: Files | None, name: str, *, allow_case_variants: bool) -> tuple[str, ...]:
    """Return the sorted class subfolders of the training and test sets."""
    labels = set(train)
    if test is not None:
        if (_UNLABELLED in train) != (_UNLABELLED in test):
            raise DataError(f"{name}: only one of the training and test folders has class subfolders")
        labels.update(test)

    classes = tuple(sorted(labels - {_UNLABELLED}))
    collision = None if allow_case_variants else conversion.find_case_collision(classes)
    if collision:
        raise conversion.case_collision_error(collision, name)
    return classes


def _require_choice(option: str, value: str, choices: Sequence[str]) -> None:
    if value not in choices:
        raise DataError(f"option '{option}' must be {' or '.join(choices)}, not '{value}'")


def _parse_size(size: str | int | Sequence[int]) -> tuple[int, int]:
    """Return the height and the width for a size such as ``224``, ``"64x48"`` or ``(64, 48)``."""
    shape = str(size).replace("x", ",") if isinstance(size, str | int) else size
    sides = parse_shape("size", shape)
    if len(sides) not in (1, 2) or min(sides) < 1:
        raise DataError(f"option 'size' must be a positive side, or height and width, not {size!r}")
    return sides[0], sides[-1]


def _parse_moments(normalize: str, mean: Any, std: Any, channels: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the means and standard deviations to normalize with: the user's, or else those of the preset."""
    _require_choice("normalize", normalize, tuple(_NORMALIZATIONS))
    try:
        means = tuple(map(float, parse_list(mean)))
        stds = tuple(map(float, parse_list(std)))
    except ValueError:
        raise DataError(f"options 'mean' and 'std' must be numbers, not {mean!r} and {std!r}") from None

    default_means, default_stds = _NORMALIZATIONS[normalize]
    means = means or default_means
    stds = stds or default_stds
    if len(means) not in (1, channels) or len(stds) not in (1, channels) or min(stds) <= 0:
        raise DataError(f"channels={channels} needs one mean and one positive std per channel; set mean= and std=")
    return means, stds


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name in ("__MACOSX", "@eaDir", "__pycache__")


def _list_subfolders(folder: Path) -> list[Path]:
    if not folder.is_dir():
        raise DataError(f"the folder {folder} does not exist")
    return sorted(path for path in folder.iterdir() if not _is_hidden(path.name) and path.is_dir())


def _find_sets(root: Path, test: str) -> _Folders:
    """Return the folders of the two sets. ``test`` names a test folder elsewhere, and may be empty."""
    subfolders = {path.name.lower(): path for path in _list_subfolders(root)}
    train = _find_first(subfolders, _TRAIN)

    # A subfolder "train" may be a class, as among vehicles. It then holds images directly, and has other classes beside it.
    has_only_set_names = set(subfolders) <= {*_TRAIN, *_TEST}
    if train is not None and (has_only_set_names or _list_subfolders(train)):
        default_test = _find_first(subfolders, _TEST)
    else:
        train = root
        default_test = None

    return _Folders(train=train, test=Path(test) if test else default_test)


def _find_first(subfolders: Mapping[str, Path], names: Sequence[str]) -> Path | None:
    return next((subfolders[name] for name in names if name in subfolders), None)


def _iter_files(folder: Path, recursive: bool) -> Iterator[str]:
    """Yield the paths of a folder's image files, in sorted order."""
    for parent, subfolders, names in os.walk(folder, followlinks=True):
        # os.walk descends into the folders that remain in this list.
        subfolders[:] = sorted(name for name in subfolders if recursive and not _is_hidden(name))
        images = (name for name in sorted(names) if name.lower().endswith(_SUFFIXES) and not _is_hidden(name))
        yield from (os.path.join(parent, name) for name in images)


def _list_images(folder: Path, is_readable: Callable[[str], bool], strict: bool) -> Files:
    """Return a set's readable images by class. With ``strict``, an unreadable one is an error instead of a warning."""
    files: Files = {}
    for subfolder in _list_subfolders(folder):
        label = normalize_unicode("NFC", subfolder.name)  # macOS stores accents decomposed
        files.setdefault(label, []).extend(_iter_files(subfolder, recursive=True))

    loose = list(_iter_files(folder, recursive=False))
    if not any(files.values()):
        files = {_UNLABELLED: loose}
    elif loose:
        warnings.warn(f"{folder}: ignoring {len(loose)} images outside the class subfolders", stacklevel=2)

    corrupt = {path for paths in files.values() for path in paths if not is_readable(path)}
    if corrupt:
        if strict:
            raise DataError(f"{min(corrupt)} is not a readable image; remove it, or set corrupt=skip")
        warnings.warn(f"{folder}: skipping {len(corrupt)} unreadable images, such as {min(corrupt)}", stacklevel=2)
        files = {label: [path for path in paths if path not in corrupt] for label, paths in files.items()}

    if not any(files.values()):
        raise DataError(f"{folder} has no readable images ({', '.join(_SUFFIXES)})")
    return files


def _hash_names(files: Files) -> str:
    """Return a digest of the images' classes and file names, which identifies the source without reading it."""
    digest = sha256()
    for label, paths in files.items():
        for path in paths:
            digest.update(os.fsencode(f"{label}/{os.path.basename(path)}\n"))
    return digest.hexdigest()
