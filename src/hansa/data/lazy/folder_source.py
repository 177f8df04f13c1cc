"""The ``folder:`` source: images in one subfolder per class, as torchvision's ``ImageFolder`` reads them."""

from __future__ import annotations

import os
import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final

from hansa.config.source_options import RECIPES, describe_recipe
from hansa.core.examples import LocalData
from hansa.data import conversion
from hansa.data.codebook import get_categories
from hansa.data.entry_points import get_caller_context
from hansa.data.images.listing import ImageListing, list_images, report_listing
from hansa.data.lazy.parties import ExampleFile, LocalDataset
from hansa.data.option_values import Names, import_function, parse_count, parse_list, parse_shape
from hansa.data.read_context import ReadContext
from hansa.errors import DataError, nearest

Transform = str | Callable[[Any], Any] | None
Files = dict[str, list[str]]
"""The image files by class name; the name is ``_UNLABELLED`` for images without labels."""
_UNLABELLED: Final = ""
_DEFAULT_SIZE: Final = 224

_AUGMENTATIONS: Final = ("crop", "flip")
_NORMALIZATIONS: Final = {"none": ((0.0,), (1.0,)), "imagenet": ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))}
"""The mean and the standard deviation of each preset: one value for all channels, or one per channel."""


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

    Images, including two-dimensional DICOM, are rotated as their EXIF tag says, and scaled to [0, 1]. A warning names the
    files that are skipped. The images of one patient ID, or of one subfolder of a class, stay on one side of the split.
    Without subfolders, a sample is x alone.

    Args:
        rest: the folder. If it has the subfolders ``train`` and ``val`` (or ``test``), these are the two sets.
        size: the side, or height and width. An image is scaled to cover this size, and cropped at its centre.
        channels: 3 for RGB or 1 for greyscale; other images are converted.
        normalize: "none", or "imagenet" for the mean and standard deviation that most pretrained models expect.
        mean, std: your own values instead, one per channel or one for all.
        augment: for training, any of "crop" (random, of 35% to 100% of the area) and "flip" (horizontal).
        transform: replaces size, normalization and augmentation: a function from an 8-bit PIL image to a tensor, or its name as
            ``package.module:name``.
        test_transform: the same for test images; ``transform`` by default.
        test: a folder of test images elsewhere.
        classes: the class names in label order, so that parties agree even if one lacks a class. By default those of
            the codebook, or else the sorted subfolders, including empty ones.
        codebook: its ``label.categories`` are the classes; a plan's ``[codebook]`` by default.
        codebook_mismatch: "error", or "adjust" to leave out the images of a class that is not listed, with a warning.
        corrupt: "skip" unreadable and truncated files with a warning, or "refuse" them. An image that proves damaged
            only when it is decoded is then read as black, or fails the round. With DP, a node always skips.
    """
    from hansa.data.images.decoding import decode
    from hansa.data.lazy import images

    name = f"folder:{rest}"
    context = get_caller_context()
    is_private = context.is_private
    strict = corrupt == "refuse" and not is_private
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

    declared_classes = parse_list(classes) or get_categories(codebook, "label")
    drops_unlisted = codebook_mismatch == "adjust" and declared_classes and not parse_list(classes)

    listing = _list_checked(rest, test, context, strict=strict)
    collision = None if declared_classes else conversion.find_case_collision(listing.classes)
    if collision:
        raise conversion.case_collision_error(collision, name)

    train_files = _group_by_class(listing, is_test=False)
    test_files = _group_by_class(listing, is_test=True)

    # Under example-level DP, one person's images must neither fail the run nor add a class to the model.
    kept_classes = declared_classes or listing.classes
    if context.drops_unique and not declared_classes:
        kept_classes = context.classes or _list_shared_classes(listing)
    if drops_unlisted or context.drops_unique:
        train_files = _drop_unlisted_classes(train_files, kept_classes, name)
        test_files = _drop_unlisted_classes(test_files, kept_classes, name)

    # The shape is only stated for labelled images, and is unknown after a user's transform.
    shape = (num_channels, *image_size) if user_transform is None and listing.classes else ()

    def open_images(files: Files, class_names: tuple[str, ...], convert: Callable[[Any], Any]) -> LocalData:
        _require_known_classes(files, class_names, name)
        given = test_transform if convert is user_test_transform else transform
        dataset = images.ImageFolder(
            files,
            class_names,
            num_channels,
            convert,
            strict,
            decode,
            folders={"path": rest, "test": test},
            transform_name=given if isinstance(given, str) else "",
        )
        return LocalData(lambda: dataset, size=len(dataset), shape=shape)

    # The dataset is a function of the classes, so that it can be rebuilt with the union of all parties' classes.
    def with_classes(class_names: tuple[str, ...]) -> LocalDataset:
        return LocalDataset(
            train=open_images(train_files, class_names, for_training),
            test=None if listing.is_test is None else open_images(test_files, class_names, for_testing),
            name=name,
            classes=class_names,
            with_classes=with_classes,
            unaugmented=open_images(train_files, class_names, for_testing),
            identity=_hash_names(train_files),
            preparation=describe_recipe("folder", recipe),
            persons=_list_persons(listing, listing.persons, train_files),
            private_persons=_list_persons(listing, listing.private_persons, train_files),
            n_source_persons=listing.n_training_persons,
            list_files=lambda: [*_list_files(listing, train_files), *_list_files(listing, test_files)],
        )

    dataset = with_classes(kept_classes)
    if declared_classes or not listing.classes:
        return dataset
    return replace(dataset, inferred_classes="distinct")


def make_image_reader(preparation: Mapping[str, str]) -> Callable[[str], Any]:
    """Return the function that prepares a file as the test images of a source with this ``preparation`` were."""
    from hansa.data.images.decoding import decode
    from hansa.data.lazy import images

    options = {**RECIPES["folder"], **preparation}
    channels = parse_count("channels", options["channels"])
    means, stds = _parse_moments(options["normalize"], options["mean"], options["std"], channels)
    transform = _resolve_transform(options["test_transform"] or options["transform"])
    convert = transform or images.Preprocessing(_parse_size(options["size"]), means, stds)
    return images.ImageFolder({}, (), channels, convert, strict=True, decode=decode).read


def _list_checked(folder: str, test: str, context: ReadContext, *, strict: bool) -> ImageListing:
    # Client-level DP hides a whole site, so there the persons may depend on all of its files.
    listing = list_images(folder, test=test, is_private=context.drops_unique)
    unreadable = [file.path for file in listing.skipped if file.is_unreadable]
    if strict and unreadable:
        raise DataError(f"{listing.folder / min(unreadable)} is not a readable image; remove it, or set corrupt=skip")

    report_listing(listing, is_private=context.is_private)
    return listing


def _group_by_class(listing: ImageListing, *, is_test: bool) -> Files:
    """Return the images of the training set or of the test set."""
    labels = listing.labels or [_UNLABELLED] * len(listing.paths)
    sides = listing.is_test or [False] * len(listing.paths)

    files: Files = {}
    for path, label, side in zip(listing.paths, labels, sides, strict=True):
        if side == is_test:
            files.setdefault(label, []).append(str(listing.folder / path))
    return files


def _list_shared_classes(listing: ImageListing) -> tuple[str, ...]:
    """Return the classes that have the images of at least two persons."""
    pairs = set(zip(listing.labels or (), listing.private_persons, strict=False))
    n_persons = Counter(label for label, _ in pairs)
    return tuple(label for label in listing.classes if n_persons[label] > 1)


def _list_persons(listing: ImageListing, persons: Sequence[str] | None, files: Files) -> tuple[str, ...]:
    """Return the persons of ``files``, given those of the listing's paths; empty if these are unknown."""
    if not persons:
        return ()
    by_path = {str(listing.folder / path): person for path, person in zip(listing.paths, persons, strict=True)}
    return tuple(by_path[path] for paths in files.values() for path in paths)


def _list_files(listing: ImageListing, files: Files) -> list[ExampleFile]:
    labelled = [(path, label) for label, paths in files.items() for path in paths]
    persons = _list_persons(listing, listing.persons, files) or ("",) * len(labelled)
    return [ExampleFile(path, label, person) for (path, label), person in zip(labelled, persons, strict=True)]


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


def _hash_names(files: Files) -> str:
    """Return a digest of the images' classes and file names, which identifies the source without reading it."""
    digest = sha256()
    for label, paths in files.items():
        for path in paths:
            digest.update(os.fsencode(f"{label}/{os.path.basename(path)}\n"))
    return digest.hexdigest()
