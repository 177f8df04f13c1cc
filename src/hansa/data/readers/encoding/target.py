"""Encoding of a table's target column, as class indices for classification or as numbers for regression."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.readers import categorical_columns
from hansa.data.readers.cells.typed import DictionaryCells, are_labels
from hansa.data.readers.column_source import Column, Floats
from hansa.data.readers.detection.categories import DeclaredCategories, find_typo
from hansa.data.readers.encoding.codebook_mismatch import index_listed
from hansa.data.readers.encoding.columns import check_categories
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

MAX_INFERRED_CLASSES: Final = 20
"""With ``task=auto``, a target of at most this many distinct integers holds classes."""


class EncodedTarget(NamedTuple):
    """Class indices with the names of the classes, or float64 numbers with no names."""

    y: Array
    classes: tuple[str, ...] = ()


def encode_target(column: Column, origins: RowOrigins, options: TableOptions) -> EncodedTarget:
    """Encode a parsed target that has no missing values.

    Raises:
        DataError: the values do not fit the task, or are implausible as classes.
    """
    if column.numbers is None:
        target = _encode_strings(column, origins, options)
    else:
        target = _encode_numbers(np.asarray(column.numbers), origins, options)
    return _put_event_last(target, options) if options.positive_class else target


def order_classes(classes: Sequence[str], positive_class: str) -> tuple[str, ...]:
    """Return the classes with ``positive_class``, in any spelling, in the last place.

    >>> order_classes(["Died", "survived"], "died")
    ('survived', 'Died')
    """
    event = DeclaredCategories(classes).match(positive_class)
    return tuple(sorted(classes, key=lambda name: name == event))


def _put_event_last(target: EncodedTarget, options: TableOptions) -> EncodedTarget:
    """Return the target with the event as its second class. A site that has only one class learns the other from the run."""
    setting = f"positive_class={options.positive_class}"
    if not target.classes:
        raise DataError(f"{setting} needs classes, but target '{options.target}' is read as numbers; remove the option")

    # With further classes, the setting would be ignored. A single one may be the class that is not the event.
    if len(target.classes) > 2:
        raise DataError(
            f"{setting} needs two classes, but target '{options.target}' has more; correct the column, or remove the option"
        )
    if len(target.classes) == 2 and DeclaredCategories(target.classes).match(options.positive_class) is None:
        raise DataError(f"{setting} is no class of target '{options.target}'; correct the option, or recode the column")

    classes = order_classes(target.classes, options.positive_class)
    return target if classes == target.classes else EncodedTarget(1 - target.y, classes)


def name_threshold_classes(threshold: float) -> tuple[str, str]:
    """Return the names of the two classes of a binarized target."""
    return f"<= {threshold:g}", f"> {threshold:g}"


def _encode_strings(column: Column, origins: RowOrigins, options: TableOptions) -> EncodedTarget:
    name = options.target
    if options.threshold is not None or options.task == "regression":
        raise DataError(f"target '{name}' holds strings, but threshold= and task=regression need numbers")

    declared_classes = options.codebook.get(name, EMPTY_ENTRY).categories
    if declared_classes:
        classes = check_categories(column.strings, declared_classes, name, origins, options.spelling)
    else:
        classes = categorical_columns.order_categories(DictionaryCells.encode(column.strings))
        are_numbers = all(map(_is_number, classes)) and not are_labels(column.strings)
        if are_numbers and not all(float(text).is_integer() for text in classes):
            raise DataError(
                f"target '{name}' holds non-integer numbers, which cannot be classes; set task=regression or threshold="
            )

    # With task=classification or value labels the classes are confirmed, however implausible they look. For a plan's
    # codebook, the check would compare a number of the plan's choice with that of the rows.
    is_confirmed = options.task == "classification" or options.adjusts_categories(name) or are_labels(column.strings)
    if not is_confirmed:
        categorical_columns.require_categories(
            name,
            classes,
            rows=len(origins),
            hint="choose another target, or set task=classification",
            categorical_option="task=classification",
        )

    labels = index_listed(column.strings, classes).astype(np.int64)
    if not declared_classes and not is_confirmed:
        _warn_of_misspelled_class(name, labels, classes, origins)
    return EncodedTarget(labels, classes)


def _warn_of_misspelled_class(name: str, labels: Array, classes: tuple[str, ...], origins: RowOrigins) -> None:
    counts = np.bincount(labels, minlength=len(classes)).tolist()
    typo = find_typo(dict(zip(classes, counts, strict=True)))
    if typo is None:
        return

    rare, frequent = typo
    first_row = int(np.argmax(labels == classes.index(rare)))
    warnings.warn(
        f"target '{name}' holds '{rare}' ({origins[first_row]}), which is read as a class but looks like a"
        f" misspelling of '{frequent}'; correct it, or set task=classification to confirm it",
        stacklevel=2,
    )


def _encode_numbers(numbers: Floats, origins: RowOrigins, options: TableOptions) -> EncodedTarget:
    if not np.isfinite(numbers).all():
        row = int(np.argmin(np.isfinite(numbers)))
        raise DataError(f"target '{options.target}' is {numbers[row]} ({origins[row]}); correct it")

    if options.threshold is not None:
        labels = (numbers > options.threshold).astype(np.int64)
        return EncodedTarget(labels, name_threshold_classes(options.threshold))

    distinct, _ = np.unique(numbers, return_counts=True)  # without the counts, NumPy imports its masked arrays
    may_be_classes = options.task == "auto" and not (options.event or options.exposure)
    are_few_integers = len(distinct) <= MAX_INFERRED_CLASSES and (distinct == np.floor(distinct)).all()
    if may_be_classes and are_few_integers:
        labels = np.searchsorted(distinct, numbers).astype(np.int64)
        classes = tuple(str(int(value)) for value in distinct.tolist())
        return EncodedTarget(labels, classes)

    return EncodedTarget(numbers.astype(np.float64))


def _is_number(text: str) -> bool:
    try:
        return bool(np.isfinite(float(text)))
    except ValueError:
        return False
