"""A plan file as text and tables, with ``--set`` overrides applied."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hansa.config.toml import inline, read_toml_text, restore_none, tables_of
from hansa.errors import ConfigError
from hansa.plan import to_toml
from hansa.plan.overrides import Override, override_settings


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

    apply_overrides(table, changes, file.parent)
    if changes:
        return (to_toml(table), table, f"{file} with --set")
    return (text, table, str(file))


def apply_overrides(table: dict[str, Any], changes: Sequence[str], folder: Path | None = None) -> None:
    """Apply overrides in place to the tables of a plan, whose modules and files are in ``folder``; see :func:`read_plan`."""
    overrides = [parse_override(change) for change in changes]
    try:
        override_settings(table, overrides, folder)
    except ConfigError as error:
        raise ConfigError(f"--set: {error}") from None


def parse_override(change: str) -> Override:
    """Return the dotted path and the value of a ``--set``, or raise ``ConfigError`` if it has no value."""
    path, separator, text = change.partition("=")
    if not separator:
        raise ConfigError(f"invalid --set {change!r}: expected TABLE.SETTING=VALUE")

    try:
        value = restore_none(tomllib.loads(f"value = {text}")["value"])
    except tomllib.TOMLDecodeError:
        value = text  # a string needs no quotes on the command line

    return Override(path, value)
