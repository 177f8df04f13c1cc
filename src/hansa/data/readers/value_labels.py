"""The value labels of Stata, SAS and SPSS files, which give a text to each of a column's *codes*.

Labels may name all categories, as 1 "male" and 2 "female" do, or only annotate some numbers, as 0 "never" or 99 "refused"
do. Sites that share a questionnaire must get the same column types, so the choice depends on the file's dictionary and on
the options, and never on the rows.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np

from hansa.core.table.value_labels import LabelledRows, ValueLabels
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import DictionaryCells, format_cell
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.table_options import TableOptions

_NONRESPONSE_CODE: Final = re.compile(r"-.*|9+[4-9]|(6{2,}|7{2,}|8{2,})")
"""The codes that surveys conventionally give to answers such as "refused": -1, 77, 98, 999 and the like."""


def uses_labels(
    name: str, labels: Mapping[Any, str], measure: str, requested: bool | None, options: TableOptions
) -> bool:
    """Return whether a column is read as its labels instead of its codes.

    Args:
        name: the column's name, as the options spell it.
        labels: the label of each code that is not missing.
        measure: SPSS's measurement level: ``nominal``, ``ordinal``, ``scale`` or ``unknown``.
        requested: the option ``value_labels``; None to decide by the column.
        options: the source's options. A role or a codebook entry of the column takes precedence over ``requested``.
    """
    if not labels or name in (options.weight, options.exposure, options.person, *options.ids):
        return False
    if name in options.codebook:
        return _lists_labels(options.codebook[name].categories, labels, prefers_codes=requested is False)
    if name == options.target and (options.threshold is not None or options.task == "regression" or options.event):
        return False

    if requested is not None:
        return requested
    return name == options.party or options.is_categorical(name) or names_categories(labels.keys(), measure)


def _lists_labels(categories: Sequence[str], labels: Mapping[Any, str], *, prefers_codes: bool) -> bool:
    """Return whether a codebook's categories are a column's labels rather than its codes. Labels may be numbers too."""
    listed = set(map(fold, categories))
    listed_labels = sum(fold(label) in listed for label in labels.values())
    listed_codes = sum(fold(format_cell(code)) in listed for code in labels)
    if listed_labels == listed_codes:
        return listed_labels > 0 and not prefers_codes
    return listed_labels > listed_codes


def names_categories(codes: Collection[Any], measure: str) -> bool:
    """Return whether the labelled codes of a dictionary are the categories of its column.

    >>> names_categories([1, 2, 9], "unknown"), names_categories([0, 98, 99], "unknown")
    (True, False)
    >>> names_categories([1, 4, 7], "ordinal"), names_categories([1, 5], "nominal")
    (False, True)
    """
    if any(isinstance(code, str) for code in codes):
        return len(codes) > 1

    answers = sorted(code for code in codes if not _NONRESPONSE_CODE.fullmatch(format_cell(code)))
    if len(answers) < 2:
        return False

    # SPSS long marked every numeric column as a scale, so that level alone does not rule out categories.
    has_neighbours = any(high - low == 1 for low, high in pairwise(answers))
    if has_neighbours or measure == "nominal":
        return True
    return measure != "scale" and not _are_anchors(answers)


def _are_anchors(codes: Sequence[float]) -> bool:
    """Return whether sorted codes with gaps between them are the ends of a rating scale, perhaps with its middle."""
    if len(codes) == 3:
        low, middle, high = codes
        return low <= 1 and abs(middle - (low + high) / 2) <= 0.5
    return len(codes) == 2


def look_up_codes(codes: Sequence[Any], labels: Mapping[Any, str], *, shows_labels: bool) -> LabelledRows:
    """Return a column's dictionary in the order of its codes, with each row's entry, or -1 if its code is None."""
    levels = sorted(labels.keys() | set(codes) - {None})
    entry_by_code = {code: entry for entry, code in enumerate(levels)}
    entries = np.fromiter((entry_by_code.get(code, -1) for code in codes), np.int32, len(codes))

    texts = tuple(format_cell(labels.get(code, "")) for code in levels)
    stored = tuple(format_cell(code) if isinstance(code, str) else code for code in levels)
    return LabelledRows(ValueLabels(stored, texts, shows_labels), entries)


def apply_labels(name: str, labelled: LabelledRows, context: ReadContext, *, warns: bool) -> DictionaryCells:
    """Return a column as typed labels in the order of their codes. A code without a label stands for itself.

    Args:
        name, labelled: the column, as :func:`look_up_codes` returns it.
        warns: whether to warn of a code without a label, which suggests that the column holds measurements.
    """
    pairs = list(zip(labelled.dictionary.codes, labelled.dictionary.labels, strict=True))
    unlabelled = [code for code, label in pairs if not label]
    if unlabelled and warns:
        warnings.warn(
            f"column '{name}' is read as categories because of its value labels, but the code "
            f"{format_cell(unlabelled[0])} has none; set value_labels=no to read the codes as numbers, or "
            f"encode={name} to confirm the categories",
            stacklevel=2,
        )

    texts = [label or format_cell(code) for code, label in pairs]

    # The order outlives the rows that DP skips, so under DP one row must not add a level to it.
    ordered = [text for (_, label), text in zip(pairs, texts, strict=True) if label or not context.is_private]

    # The entry -1 selects the empty string, which is appended for the missing values.
    return DictionaryCells.of([*texts, ""], labelled.entries, tuple(dict.fromkeys(ordered)), is_typed=True)
