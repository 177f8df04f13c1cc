"""The event of a survival analysis or a logistic regression: which values of a column count as 1.

The plan can name them in ``event_value``. Otherwise a numeric column is used as it is, and in a column of strings each
party infers the event from common words, such as "dead" against "alive".

The answer should state what was inferred, but the server sees only sums. Each party therefore *spells* its label as a
vector of bytes (:func:`spell_event`), and the server reads the label from their mean (:func:`describe_event`).
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from typing import Final, TypeAlias

import numpy as np

from hansa.analytics.factors.labels import Label, encode_levels, format_level, normalize_label, normalize_labels
from hansa.analytics.table import Table
from hansa.core.table import ColumnError
from hansa.core.table.spelling import fold_category
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError

EventValue: TypeAlias = tuple[Label, ...] | Label | None
"""The value or values that count as the event; None if the column's coding is unambiguous."""

SPELLING_SHAPE: Final = (2, 49)
"""The shape of the result of :func:`spell_event`: the bytes and their squares, for a marker and 48 bytes of label."""
_SPELLING_SCALE: Final = 256
"""A spelling is divided by this, which keeps the squares of its bytes small."""

# The words from which an event is inferred, in lower case.
_EVENTS: Final = frozenset(
    [
        "yes",
        "y",
        "true",
        "t",
        "ja",
        "oui",
        "si",
        "dead",
        "death",
        "died",
        "deceased",
        "event",
        "case",
        "positive",
        "pos",
        "present",
        "malignant",
        "ill",
        "sick",
        "diseased",
        "relapse",
        "relapsed",
        "recurrence",
        "progressed",
        "progression",
        "failed",
        "default",
        "defaulted",
        "churn",
        "churned",
        "fraud",
    ]
)
_NON_EVENTS: Final = frozenset(
    [
        "no",
        "n",
        "false",
        "f",
        "nein",
        "non",
        "none",
        "alive",
        "living",
        "survived",
        "censored",
        "control",
        "negative",
        "neg",
        "absent",
        "benign",
        "healthy",
        "paid",
        "repaid",
        "current",
        "retained",
    ]
)


def normalize_event(owner: str, value: EventValue) -> EventValue:
    """Normalize the setting ``event_value`` of the query ``owner``.

    Raises:
        ConfigError: it is an empty list, or a label is invalid.
    """
    if value == ():
        raise ConfigError(f"{owner}: event_value must name at least one value")
    if isinstance(value, tuple):
        return normalize_labels(f"{owner}: event_value", value)
    return None if value is None else normalize_label(f"{owner}: event_value", value)


def normalize_competing(owner: str, competing: EventValue, event_value: EventValue) -> tuple[Label, ...] | None:
    """Normalize the setting ``competing`` of the query ``owner``, given its normalized ``event_value``.

    Raises:
        ConfigError: the two do not name different values, or a label is invalid.
    """
    if competing is None:
        return None
    if competing == () or event_value is None:
        raise ConfigError(
            f"{owner}: competing needs at least one value, and event_value must name the event of interest, as in"
            " event_value = 1 and competing = [2, 3]"
        )

    labels = normalize_labels(f"{owner}: competing", _to_tuple(competing))
    event_keys = {fold_category(format_level(label)) for label in _to_tuple(event_value)}
    for text in map(format_level, labels):
        if fold_category(text) in event_keys:
            raise ConfigError(f"{owner}: both event_value and competing name {text!r}; remove it from one of them")
    return labels


def list_event_labels(name: str, value: EventValue) -> list[tuple[str, Label]]:
    """Return the labels of the setting ``event_value``, each with its column."""
    return [] if value is None else [(name, label) for label in _to_tuple(value)]


def is_coded_as_text(table: Table, name: str) -> bool:
    """Return whether a column has a category that is not a number."""
    categories = table.get_classes(name) or table.read_column(name).categories
    return not all(re.fullmatch(r"[-+]?\d*\.?\d+(e[-+]?\d+)?", text) for text in categories)


def read_events(table: Table, name: str, value: EventValue, *, competes: bool = False) -> Array:
    """Return 1 for the rows with the event, 0 for the others and NaN where it is missing.

    Numbers are returned unchanged if ``value`` is None, and the caller checks them. With ``competes``, ``value`` is
    the setting ``competing``.

    Raises:
        DataError: the column's strings do not tell which is the event.
    """
    if value is None and not is_coded_as_text(table, name):
        return table.columns([name])[:, 0]

    column = table.read_column(name)
    labels = _infer_events(table, name) if value is None else _to_tuple(value)

    # A variant such as "Dead" beside "dead" is the event too. An error would tell the plan's author that it occurs.
    folded_labels = {fold_category(label) for label in labels if isinstance(label, str)}
    variants = [text for text in column.categories if text not in labels and fold_category(text) in folded_labels]
    if value is not None:
        _warn_of_other_spellings(table, name, labels, variants, competes)

    is_event = encode_levels(table, name, [*labels, *variants]) >= 0
    return np.where(column.valid, is_event, np.nan)


def _warn_of_other_spellings(
    table: Table, name: str, labels: Sequence[Label], variants: Sequence[str], competes: bool
) -> None:
    """Tell the data's owner of each spelling that counts as the event although ``event_value`` does not list it.

    ``variants`` are categories of their own. Other spellings, such as "Yes" beside "yes", the reader has already merged.
    """
    spellings = table.read_column(name).spellings
    categories = [text for text in (*labels, *variants) if isinstance(text, str)]
    in_source = [text for category in categories for text in spellings.get(category, (category,))]

    meaning, setting = ("a competing event", "competing") if competes else ("the event", "event_value")
    for text in dict.fromkeys(in_source):
        if text not in labels:
            warnings.warn(
                f"the column '{name}' holds {text!r}, which counts as {meaning}, though {setting} spells it differently",
                stacklevel=3,
            )


def require_indicator(events: Array, name: str) -> None:
    """Check the result of :func:`read_events`.

    Raises:
        DataError: it has values other than 0 and 1, such as the codes 1 and 2.
    """
    if not np.isin(events[~np.isnan(events)], (0, 1)).all():
        raise DataError(
            f"the column '{name}' must be an event indicator, 1 for an event and 0 otherwise, but it has other values;"
            " set event_value to the code or codes of the event"
        )


def spell_event(table: Table, name: str, value: EventValue) -> Array:
    """Return the bytes of an inferred event's label and their squares, after a leading 1; zeros if none was inferred.

    Their sums over the parties give the label if all agree on it, which the variance of zero confirms.
    """
    is_inferred = value is None and is_coded_as_text(table, name)
    labels = _infer_events(table, name) if is_inferred else ()

    spelling = np.zeros(SPELLING_SHAPE[1])
    if labels:
        encoded = b"\x01" + " or ".join(labels).encode()[: len(spelling) - 1]
        spelling[: len(encoded)] = list(encoded)
    return np.stack([spelling, spelling**2]) / _SPELLING_SCALE


def describe_event(name: str, value: EventValue, spelling: Array) -> list[str]:
    """Return the remark that states the event, from the sum of :func:`spell_event`; none for a 0/1 indicator."""
    if value is not None:
        labels = map(format_level, _to_tuple(value))
        return [f"The event is {name} = {' or '.join(labels)}."]

    sums, squares = np.rint(spelling * _SPELLING_SCALE)
    parties = sums[0]  # the sum of the leading ones
    if not parties:
        return []

    # n sum(x^2) = (sum x)^2 holds only if all n parties sent the same byte x.
    has_variance = (sums**2 != squares * parties).any()
    if has_variance:
        return [f"The event is each site's own word for it in {name}, such as yes or dead; set event_value to choose."]

    encoded = bytes((sums[1:] / parties).astype(np.uint8))
    label = encoded.rstrip(b"\0").decode(errors="replace")
    return [f"The event is {name} = {label}; set event_value for another."]


def _to_tuple(value: tuple[Label, ...] | Label) -> tuple[Label, ...]:
    return value if isinstance(value, tuple) else (value,)


def _infer_events(table: Table, name: str) -> Sequence[str]:
    """Return the categories that are the event by the source's own class order, their meaning, or their code 1."""
    classes = table.get_classes(name)
    # Two classes out of alphabetical order were coded as 0 and 1 by the source itself, so the second is the event.
    if len(classes) == 2 and classes[0] > classes[1]:
        return classes[1:]

    categories = classes or table.read_column(name).categories
    words = {text: re.sub(r"^[01]:", "", text.strip().casefold()) for text in categories}  # cBioPortal: "1:DECEASED"
    events = [text for text, word in words.items() if word in _EVENTS]
    has_several_events = len({words[text] for text in events}) > 1
    has_unknown_words = not set(words.values()) <= _EVENTS | _NON_EVENTS
    if has_several_events or has_unknown_words:
        labelled = table.read_column(name).labelled
        label_by_code = {} if labelled is None else dict(labelled.dictionary.declared)
        if label_by_code.keys() == {0, 1} and set(categories) <= set(label_by_code.values()):
            return [label_by_code[1]]

        raise ColumnError(
            f"which value of the column '{name}' is the event? Set event_value",
            f"its values include {', '.join(map(repr, categories[:6]))}",
        )

    return events
