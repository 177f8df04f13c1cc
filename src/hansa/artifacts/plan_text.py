"""A plan file as text and tables, with ``--set`` overrides applied."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hansa._compat.private_starter import switch_private_starter_to_trees
from hansa._compat.vertical_starter import leave_starter_regression
from hansa.config.respell import require_one_spelling
from hansa.config.toml import inline, put, read_toml_text, restore_none, tables_of
from hansa.errors import ConfigError
from hansa.plan import to_toml


def override_code(overrides: Sequence[str] | None, code: Path | None) -> list[str]:
    """Return the ``--set`` overrides with one for ``--code``, which is relative to the working directory."""
    changes = list(overrides or ())
    if code is not None:
        changes.append(f"code={inline(str(code.absolute()))}")
    return changes


def read_plan(file: Path, changes: Sequence[str]) -> tuple[str, dict[str, Any], str]:
    """Return a plan's text, its parsed tables, and a source name for error messages.

    Args:
        file: a TOML file.
        changes: the value of each ``--set``, such as ``protocol.rounds=5``.

    Raises:
        ConfigError: the file cannot be read, or an override is invalid.
    """
    try:
        text = read_toml_text(file)
        table = tables_of(text)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None

    apply_overrides(table, changes)
    if changes:
        return (to_toml(table), table, f"{file} with --set")
    return (text, table, str(file))


def apply_overrides(table: dict[str, Any], changes: Sequence[str]) -> None:
    """Apply overrides to a plan's tables in place; see :func:`read_plan`."""
    for change in changes:
        _apply_override(table, change)
    require_one_spelling(table, [change.partition("=")[0] for change in changes])


def parse_override(change: str) -> tuple[str, Any]:
    """Return the dotted path and the value of a ``--set``, or raise ``ConfigError`` if it has no value."""
    path, separator, text = change.partition("=")
    if not separator:
        raise ConfigError(f"invalid --set {change!r}: expected TABLE.SETTING=VALUE")

    try:
        value = restore_none(tomllib.loads(f"value = {text}")["value"])
    except tomllib.TOMLDecodeError:
        value = text  # a string needs no quotes on the command line

    return path, value


def _apply_override(table: dict[str, Any], change: str) -> None:
    path, value = parse_override(change)
    leave_starter_regression(table, path, value)
    switch_private_starter_to_trees(table, path)
    try:
        put(table, path, value)
    except ConfigError as error:
        raise ConfigError(f"--set {change}: {error}") from None
