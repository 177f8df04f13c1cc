"""Gives an answer a plan's labels, so that its tables and plots show them.

Most lines are simply renamed. Those of a model and of a Table 1 keep their keys, from which their short forms are made;
these take the labels from the view. Tables keep their names too, because files are named after them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from hansa.presentation.answer_view import CURVE, CURVE_PREFIX, FULL_CURVE, LEVEL_COUNTS, TERM_ORDER, AnswerView
from hansa.presentation.baseline_table import FORMATTED
from hansa.presentation.effects import MODEL_KINDS, format_term
from hansa.presentation.labels import Labels
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.plots.choice import get_kind, get_part_query

_KEEPS_ROWS: Final = (
    *MODEL_KINDS,
    *("table_one", "study", "groups", "meta_analysis", "attrition", "frequent_values", "frequency_sketch"),
)
_HAS_VARIABLES_AS_COLUMNS: Final = ("correlation", "kmeans", "gaussian_mixture")
_HAS_GROUPS: Final = ("", "contingency", "comparison", "survival")
"""The kinds whose keys can be a variable and its level with a space between them."""


def label_answer(answer: AnswerView, query: Mapping[str, Any], labels: Labels) -> AnswerView:
    """Return an answer and its further tables with labels. ``query`` is empty if it is unknown."""
    if not labels:
        return answer

    kind = answer.kind or get_kind(answer, query)
    tables = {}
    for name, table in answer.tables.items():
        if answer.is_covariance(name) or table.kind in (TERM_ORDER, LEVEL_COUNTS):
            tables[name] = table
        elif table.kind == CURVE and table.rows:
            title, curve = _label_curve(name, table, labels)
            tables[name if title in tables else title] = curve
        elif (kind, name) == ("table_one", FORMATTED):
            tables[name] = _rename_columns(replace(table, labels=labels), partial(_name_arm, labels))
        elif kind in MODEL_KINDS and not table.kind:
            arranged = arrange_model(table)  # the order of its lines is recorded by their keys
            rows = _rename(arranged.rows, partial(_name_term, labels))
            further = {key: inner for key, inner in table.tables.items() if inner.kind != TERM_ORDER}
            tables[name] = replace(arranged, tables=further, rows=rows, labels=labels)
        else:
            tables[name] = label_answer(table, get_part_query(answer, query, name), labels)

    return _label_table(replace(answer, tables=tables, labels=labels), kind)


def _label_table(table: AnswerView, kind: str) -> AnswerView:
    labels = table.labels
    name_group = partial(_name_group, labels)
    if kind not in _KEEPS_ROWS:
        table = replace(table, rows=_rename(table.rows, name_group if kind in _HAS_GROUPS else labels.name_line))

    if kind in _HAS_VARIABLES_AS_COLUMNS:
        return _rename_columns(
            table, lambda key: labels.name_with_unit(key) if key in labels else labels.name_in_sentence(key)
        )
    if kind == "table_one":
        return _rename_columns(table, partial(_name_arm, labels))
    if kind in ("", "contingency"):
        return _rename_columns(table, lambda key: name_group(key) if " " in key else key)
    if kind not in ("survival", FULL_CURVE):
        return table

    def name_statistic(key: str) -> str:
        group, _, statistic = key.rpartition(" ")
        label = name_group(group)
        return key if label == group else f"{label}, {statistic}"

    notes = dict(zip(_rename(list(table.notes), name_statistic), table.notes.values(), strict=True))
    return _rename_columns(replace(table, notes=notes), name_statistic)


def _name_arm(labels: Labels, key: str) -> str:
    return labels.name_line(key) if "=" in key else key


def _name_term(labels: Labels, key: str) -> str:
    """Return the label of a line in a model's tests or contrasts."""
    is_contrast = re.search(r" [-+*/] ", key) is not None
    return labels.name_formula(key) if is_contrast else labels.name_line(format_term(key))


def _name_group(labels: Labels, key: str) -> str:
    """Return the label of a key such as ``sex F``. The variable is the longest start of it that has a label."""
    if key not in labels:
        for space in reversed(list(re.finditer(" ", key))):
            if key[: space.start()] in labels:
                return labels.name_group(key[: space.start()], key[space.end() :])
    return labels.name_line(key)


def _label_curve(name: str, curve: AnswerView, labels: Labels) -> tuple[str, AnswerView]:
    """Return the name and the table of a spline's curve, whose lines are called like ``age=40``."""
    argument = curve.rows[0].rpartition("=")[0]
    label = labels.name_line(argument)

    title = CURVE_PREFIX + label
    conditions = name.removeprefix(CURVE_PREFIX + argument).removeprefix(" at ")
    if conditions:
        title += " at " + ", ".join(map(labels.name_line, conditions.split(", ")))
    return title, replace(curve, rows=[label + row.removeprefix(argument) for row in curve.rows])


def _rename(keys: Sequence[str], name_key: Callable[[str], str]) -> list[str]:
    """Return the keys' labels. Keys that would get the same one stay as they are, so that they can be told apart."""
    names = list(map(name_key, keys))
    counts = Counter(names)
    return [name if counts[name] == 1 else key for key, name in zip(keys, names, strict=True)]


def _rename_columns(table: AnswerView, name_key: Callable[[str], str]) -> AnswerView:
    names = _rename(table.names, name_key)
    texts = {name: table.texts[key] for key, name in zip(table.names, names, strict=True) if key in table.texts}
    return replace(table, names=names, texts=texts)
