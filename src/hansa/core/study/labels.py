"""The labels and units under which a report shows a plan's columns and variables::

    [labels]
    sex = "Sex"
    sbp = { label = "Systolic blood pressure", unit = "mmHg" }
    arm = { label = "Treatment", levels = { 0 = "placebo", 1 = "aspirin" } }

A variable may have the same keys in its definition. They change no row, so they are moved out of the definition, and a
study's digest does not cover them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.core.study.definitions import MAX_NAME_CHARS, Note, fold_name
from hansa.errors import ConfigError, nearest

_KEYS: Final = ("label", "unit", "levels")


def separate_labels(settings: Mapping[str, Any], note: Note) -> dict[str, Any]:
    """Return a plan's ``variables`` without labels, and all its ``labels`` as tables. Report each mistake to ``note``.

    >>> separate_labels({"variables": {"old": {"sql": "age > 80", "label": "Over 80"}}}, print)
    {'variables': {'old': {'sql': 'age > 80'}}, 'labels': {'old': {'label': 'Over 80'}}}
    """
    table = settings.get("labels", {})
    if not isinstance(table, Mapping):
        note("labels", 'expected a table of columns and their labels, such as sbp = "Blood pressure"')
        table = {}
    entries = [("labels", str(name), entry) for name, entry in table.items()]

    variables = settings.get("variables", {})
    if isinstance(variables, Mapping):
        parts = {name: _split_definition(written) for name, written in variables.items()}
        variables = {name: definition for name, (definition, entry) in parts.items() if definition or not entry}
        entries += [("variables", str(name), entry) for name, (_, entry) in parts.items() if entry]

    labels: dict[str, dict[str, Any]] = {}
    folded_names = set()
    for section, name, entry in entries:
        if fold_name(name) in folded_names:
            note(f"{section}.{name}", "this name is labelled twice; remove one of the labels")
        folded_names.add(fold_name(name))

        try:
            labels[name] = _parse_entry(entry)
        except ConfigError as error:
            note(f"{section}.{name}", str(error))

    return {"variables": variables, "labels": labels}


def _split_definition(written: Any) -> tuple[Any, dict[str, Any]]:
    """Return what a variable's table computes, which is nothing for a plain column, and how it is labelled."""
    if not isinstance(written, Mapping):
        return written, {}

    entry = {key: value for key, value in written.items() if key in _KEYS}
    definition = {key: value for key, value in written.items() if key not in _KEYS}
    if "unit" not in entry or not definition or "cut" in definition:
        return definition, entry

    # The unit of a computed value is also a part of its definition, and of the study's digest.
    if len(entry) == 1:
        return written, {}
    return {**definition, "unit": entry["unit"]}, entry


def _parse_entry(entry: object) -> dict[str, Any]:
    if isinstance(entry, str):
        entry = {"label": entry}
    if not isinstance(entry, Mapping):
        raise ConfigError(f"expected a label in quotes, or a table with label, unit or levels, not {entry!r}")

    parsed: dict[str, Any] = {}
    for key, value in entry.items():
        if key not in _KEYS:
            raise ConfigError(f"a label has no setting '{key}'; {nearest(str(key), _KEYS)}")
        parsed[key] = _parse_levels(value) if key == "levels" else _parse_text(key, value)
    return parsed


def _parse_levels(levels: object) -> dict[str, str]:
    if not isinstance(levels, Mapping):
        raise ConfigError('levels must be a table of values and their labels, such as { 0 = "placebo", 1 = "aspirin" }')

    parsed = {str(level): _parse_text(f"the label of the level {level}", text) for level, text in levels.items()}
    if len(set(parsed.values())) < len(parsed):
        raise ConfigError("two levels have the same label; to merge them, define a variable with recode")
    return parsed


def _parse_text(subject: str, text: object) -> str:
    if not isinstance(text, str):
        raise ConfigError(f"{subject} must be a string, not {text!r}")

    one_line = " ".join(text.split())
    if not one_line.isprintable() or len(one_line) > MAX_NAME_CHARS:
        raise ConfigError(f"{subject} must have at most {MAX_NAME_CHARS} characters, and no control character")
    return one_line
