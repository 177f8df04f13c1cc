"""NumPy's files: an archive of arrays with a row for each example, or one such array."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from hansa.data.shares.divisible import OWN_DIVISION, Divisible, ExampleSet, Rows
from hansa.errors import DataError, nearest

Arrays = Mapping[str, npt.NDArray[Any]]

_DEFAULT_TARGETS: Final = ("y_train", "y", "train_labels", "labels")
_SET_NAME: Final = re.compile(r"(?:^[xy]?|[^a-z])(train|test|val|dev|eval)(?:ing|id|idation)?(?=[xy]?$|[^a-z])")
"""Finds the set in a lowercase key such as ``x_test``, ``val_images`` or ``testy``."""

_log = logging.getLogger(__name__)


def open_numpy(path: Path, target: str) -> Divisible:
    """Read an ``.npz`` or ``.npy`` file, whose array ``target`` has the labels.

    Raises:
        DataError: it is unreadable, lacks that array, or has no rows.
    """
    try:
        loaded = np.load(path, allow_pickle=False)
        if not isinstance(loaded, np.ndarray):
            with loaded as archive:
                loaded = dict(archive)
    except (ValueError, BadZipFile, EOFError) as error:
        raise DataError(f"{path} cannot be read as non-object arrays: {error}; {OWN_DIVISION}") from None

    if isinstance(loaded, np.ndarray):
        return _divide_array(path, loaded)
    return _divide_archive(path, loaded, target)


def _divide_array(path: Path, array: npt.NDArray[Any]) -> Divisible:
    def write(rows_by_set: Sequence[Rows], share: Path) -> None:
        with share.open("wb") as file:
            np.save(file, array[rows_by_set[0]])

    return Divisible([ExampleSet(str(path), _count_rows(array), None)], write)


def _divide_archive(path: Path, arrays: Arrays, target: str) -> Divisible:
    def read_column(key: str) -> npt.NDArray[Any]:
        if key not in arrays:
            raise DataError(f"{path} has no array '{key}'; {nearest(key, arrays)}")
        return arrays[key]

    if "indptr" in arrays:
        raise DataError(f"{path} holds a sparse matrix, which Hansa cannot partition; {OWN_DIVISION}")

    target = target or next((key for key in _DEFAULT_TARGETS if key in arrays), "")
    if target:
        read_column(target)

    keys_by_set = _group_keys(arrays, target)
    if not keys_by_set[0]:
        raise DataError(f"{path} has no array of training examples; {OWN_DIVISION}")

    sets = []
    for keys in keys_by_set:
        label_keys = [key for key in keys if _remove_set(key) == _remove_set(target)]
        label_key = target if target in keys else next(iter(label_keys), "")
        labels = arrays[label_key] if label_key else None
        sets.append(ExampleSet(f"'{keys[0]}' of {path}", len(arrays[keys[0]]), labels))

    undivided_keys = sorted(arrays.keys() - {key for keys in keys_by_set for key in keys})
    if undivided_keys:
        _log.warning(
            "%s: every client gets all of %s, whose length is not that of a set", path, ", ".join(undivided_keys)
        )

    def write(rows_by_set: Sequence[Rows], share: Path) -> None:
        selected: dict[str, Any] = dict(arrays)
        for keys, rows in zip(keys_by_set, rows_by_set, strict=True):
            selected |= {key: arrays[key][rows] for key in keys}

        with share.open("wb") as file:
            np.savez(file, **selected)

    return Divisible(sets, write, read_column)


def _group_keys(arrays: Arrays, target: str) -> list[list[str]]:
    """Return the keys of the training set, followed by those of each predefined validation or test set.

    The arrays of a set have the same length, and their names say which set it is. So ``x``, ``y``, ``x_test``, ``y_test``
    and ``class_names`` give the two sets ``[x, y]`` and ``[x_test, y_test]``, and the last array belongs to neither.
    """
    # The labels, or without any the largest array, have the length of the training set.
    training_keys = [key for key in arrays if _find_set(key) == "train" or key == target]
    measured = target or max(training_keys, key=lambda key: arrays[key].size, default="")
    n_training = _count_rows(arrays[measured]) if measured else 0
    labelled_sets = {_find_set(key) for key in arrays if _remove_set(key) == _remove_set(target)}

    groups: dict[tuple[str, int], list[str]] = {("train", n_training): []}
    for key, array in arrays.items():
        name = _find_set(key)
        n_rows = _count_rows(array)
        if not n_rows:
            continue

        # An array such as a mask "valid" describes the training rows, although its name is that of a set.
        is_training = key in training_keys or name not in labelled_sets or name == _find_set(target)
        if n_rows == n_training and is_training:
            groups["train", n_training].append(key)
        elif name != "train":
            groups.setdefault((name, n_rows), []).append(key)

    return list(groups.values())


def _count_rows(array: npt.NDArray[Any]) -> int:
    return len(array) if array.ndim else 0


def _find_set(key: str) -> str:
    """Return the set that a key names, and otherwise the training set.

    >>> [_find_set(key) for key in ("x", "X_test", "val_images", "testY", "values", "latest")]
    ['train', 'test', 'val', 'test', 'train', 'train']
    """
    match = _SET_NAME.search(key.lower())
    return match[1] if match else "train"


def _remove_set(key: str) -> str:
    """Return what the keys of one array in different sets have in common, such as ``y`` of ``y_train`` and ``y_test``."""
    match = _SET_NAME.search(key.lower())
    rest = key[: match.start(1)] + key[match.end() :] if match else key
    return rest.lower().strip("_-")
