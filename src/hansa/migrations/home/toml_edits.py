"""Edits the text of ``hub.toml`` or ``node.toml``, and keeps its comments and its layout."""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Mapping
from functools import reduce
from operator import getitem
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import AoT, Array, InlineTable, SingleKey, Table

from hansa.config.toml import inline
from hansa.errors import ConfigError
from hansa.migrations.home.policy import Place, set_value
from hansa.migrations.settings_files import upgrade_machine_settings


def edit_settings(text: str, values: Mapping[Place, Any]) -> str:
    """Return the text with today's keys and names, and with further values, of which None removes a setting.

    Raises:
        ConfigError: the edited text would not have exactly these settings.
    """
    original = tomllib.loads(text)
    expected = upgrade_machine_settings(tomllib.loads(text))

    with contextlib.suppress(TOMLKitError, tomllib.TOMLDecodeError):
        document = tomlkit.parse(text)
        _rename_keys(document, original, expected)

        # tomlkit's index of a table does not follow a change of its body, so the text is parsed again after each.
        document = tomlkit.parse(document.as_string())
        _replace_values(document, expected)
        edited = document.as_string()

        for place, value in values.items():
            set_value(expected, place, value)
            edited = _write_value(edited, place, value)

        if tomllib.loads(edited) == expected:
            return edited

    raise ConfigError("the file's layout does not allow the edit")


def _rename_keys(item: Any, old: Any, new: Any) -> None:
    """Rename the keys of a TOML item in their places, given its plain data before and after."""
    if isinstance(item, AoT | Array):
        for element, old_element, new_element in zip(item, old, new, strict=False):
            _rename_keys(element, old_element, new_element)
        return
    if not isinstance(item, tomlkit.TOMLDocument | Table | InlineTable) or old == new:
        return

    # The conversion keeps the order of the keys that it renames.
    former_keys = [key for key in old if key not in new]
    new_keys = [key for key in new if key not in old]
    renamed = dict(zip(former_keys, new_keys, strict=True))

    body = item.body if isinstance(item, tomlkit.TOMLDocument) else item.value.body
    for index, (key, value) in enumerate(body):
        if key is None:  # a comment or a blank line
            continue

        name = renamed.get(key.key, key.key)
        _rename_keys(value, old[key.key], new[name])
        if name != key.key:
            new_key = SingleKey(name, sep=key.sep, original=key.as_string().replace(key.key, name))
            new_key._dotted = key.is_dotted()
            body[index] = (new_key, value)
            _forget_headers(value)


def _forget_headers(item: Any) -> None:
    """Make a table, and those in it, derive their headers from their keys instead of from the text."""
    if isinstance(item, AoT | Table):
        item.invalidate_display_name()


def _replace_values(container: Any, new: Any) -> None:
    """Give a table or an array the plain values ``new``, where it has others."""
    for key in range(len(new)) if isinstance(new, list) else new:
        if isinstance(new[key], dict | list):
            _replace_values(container[key], new[key])
        elif isinstance(new[key], str) and container[key] != new[key]:
            container[key] = new[key]


def _write_value(text: str, place: Place, value: Any) -> str:
    """Return the text with a setting that it lacks, or without one if ``value`` is None."""
    document = tomlkit.parse(text)
    if value is None:
        table: Any = reduce(getitem, place[:-1], document)  # type: ignore[arg-type]
        del table[place[-1]]
        return document.as_string()

    if place[0] not in document:
        document[str(place[0])] = tomlkit.table()

    # The tables that are missing on the way become inline ones.
    table = document
    steps = list(place)
    while isinstance(steps[0], int) or steps[0] in table:
        table = table[steps.pop(0)]
    name, *inner_steps = steps
    for step in reversed(inner_steps):
        value = {step: value}
    item = table[name] = tomlkit.value(inline(value))

    # The end of a table holds the comments that introduce the next one.
    if isinstance(table, Table) and not table.is_super_table():
        item.comment("the default before the upgrade")
        table.value.body.sort(key=lambda entry: entry[1] is not item)
    return document.as_string()
