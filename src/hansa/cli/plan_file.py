"""Read a plan file and apply ``--set`` overrides."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from hansa.cli.needs import require_for_plan
from hansa.config.respell import require_one_spelling
from hansa.config.toml import inline, put, read_toml_text, restore_none, tables_of
from hansa.errors import ConfigError, PlanError
from hansa.plan import Plan, to_toml

Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a plan setting, such as protocol.rounds=5. Repeatable."),
]

CodeFolder = Annotated[
    Path | None,
    typer.Option("--code", metavar="DIR", help="Attach this folder's source files as the plan's code bundle."),
]


def override_code(overrides: Sequence[str] | None, code: Path | None) -> list[str]:
    """Return the ``--set`` overrides with one for ``--code``, which is relative to the working directory."""
    return [*(overrides or ()), *([] if code is None else [f"code={inline(str(code.absolute()))}"])]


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
    for change in changes:
        _apply_override(table, change)
    require_one_spelling(table, [change.partition("=")[0] for change in changes])
    return (to_toml(table), table, f"{file} with --set") if changes else (text, table, str(file))


def load_plan(file: Path, tables: Mapping[str, Any] | None = None) -> Plan:
    """Load a plan for a command that does not run it, and so needs only its components' libraries.

    Raises:
        MissingExtra: loading failed and extras are missing; the error lists all that a simulation requires.
        PlanError: the plan is invalid.
    """
    try:
        return Plan.load(file, tables)
    except PlanError:
        require_for_plan(file)
        raise


def _apply_override(table: dict[str, Any], change: str) -> None:
    path, separator, text = change.partition("=")
    if not separator:
        raise ConfigError(f"invalid --set {change!r}: expected TABLE.SETTING=VALUE")
    try:
        value = restore_none(tomllib.loads(f"value = {text}")["value"])
    except tomllib.TOMLDecodeError:
        value = text
    try:
        put(table, path, value)
    except ConfigError as error:
        raise ConfigError(f"--set {change}: {error}") from None
