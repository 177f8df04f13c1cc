"""The words in which a run's report speaks to co-authors: the plan's labels, and no names of settings."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from hansa.artifacts import result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.errors import ConfigError
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.labelled_view import label_answer
from hansa.presentation.labels import Labels
from hansa.presentation.plain_words import PlainWords
from hansa.reporting import facts

_VARIABLE_SETTINGS: Final = frozenset(
    {"columns", "column", "rows", "by", "target", "time", "event", "entry", "strata", "cluster", "exposure", "offset"}
    | {"treatment", "prediction", "weights", "terms", "likelihood_ratio_tests"}
)
"""The settings of queries that name variables or terms."""


def read_labels(run: SavedRun) -> Labels:
    """Return the labels and units of a run's plan; none if they are damaged."""
    settings = facts.read_settings(run)
    try:
        return Labels.of(facts.get_table(settings, "labels"), facts.get_table(settings, "variables"))
    except ConfigError:
        return Labels()


def label_run_answer(run: SavedRun, answer: AnswerView) -> AnswerView:
    """Return a run's answer with the labels of its plan."""
    name, settings = facts.get_query(run)
    return label_answer(answer, {**settings, "name": name}, read_labels(run))


def label_query(query: Mapping[str, Any], labels: Labels) -> dict[str, Any]:
    """Return a query's settings with labels in place of the names of variables, for a sentence about it."""

    def name(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return list(map(name, value))
        if not isinstance(value, str):
            return value
        return labels.name(value) if value in labels else labels.name_line(value)

    labelled = dict(query)
    for key, value in query.items():
        if key in ("query", "model") and isinstance(value, Mapping):
            labelled[key] = label_query(value, labels)
        elif key == "variables" and isinstance(value, Mapping):
            labelled[key] = {labels.name(variable): definition for variable, definition in value.items()}
        elif key in _VARIABLE_SETTINGS:
            labelled[key] = name(value)

    if isinstance(query.get("formula"), str):
        labelled |= _label_formula(query["formula"], labels)
    return labelled


def _label_formula(formula: str, labels: Labels) -> dict[str, str]:
    """Return the settings that describe a labelled model. A plain sum of variables reads better as a list."""
    labelled = labels.name_formula(formula)
    outcome, _, predictors = formula.rpartition("~")
    terms = [term.strip() for term in predictors.split("+")]
    if labelled == formula or not all(term.isidentifier() for term in terms):
        return {"formula": labelled}

    *leading, last = map(labels.name, terms)
    settings = {"formula": "", "columns": f"{', '.join(leading)} and {last}" if leading else last}
    if outcome.strip():
        settings["target"] = labels.name_formula(outcome.strip())
    return settings


def make_plain_words(run: SavedRun) -> PlainWords:
    """Return what rewords a run's remarks, and spares the names in its data."""
    settings = facts.read_settings(run)
    _, query = facts.get_query(run)
    definitions = [facts.get_table(settings, key) for key in ("cohort", "variables", "labels")]

    names = [*_list_texts([query, *definitions]), *run.table("members")]
    names += [name for table in definitions for name in table]

    answer = result_table.read_answer(run.status)
    for path, table in () if answer is None else answer.walk():
        names += [*path, *table.rows]
    return PlainWords(facts.get_min_rows(run), frozenset(re.findall(r"\w+", " ".join(names))))


def _list_texts(value: object) -> Iterator[str]:
    """Yield the strings among the values of settings."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        yield from _list_texts(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _list_texts(item)
