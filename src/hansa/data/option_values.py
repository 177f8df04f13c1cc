"""Parsing of a source's options, which arrive as strings from a source string and as values from Python or TOML."""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from hansa.core.study import Definition, parse_definitions
from hansa.errors import DataError, nearest

Names = str | Sequence[str]
MAX_MAPPED_COLUMNS: Final = 10_000


def parse_list(value: Names) -> tuple[str, ...]:
    """Return comma-separated names, or a sequence, as a tuple of strings."""
    parts: Sequence[object]
    if isinstance(value, str):
        parts = value.split(",")
    elif isinstance(value, int | float):
        parts = [value]
    else:
        parts = value

    texts = (str(part).strip() for part in parts)
    return tuple(text for text in texts if text)


def parse_count(option: str, value: str | int) -> int:
    """Return a non-negative integer."""
    if not str(value).isdecimal():
        raise DataError(f"option '{option}' must be a non-negative integer, not {value!r}")
    return int(value)


def parse_shape(option: str, value: Names | Sequence[int]) -> tuple[int, ...]:
    """Return comma-separated integers as a tuple."""
    try:
        return tuple(int(part) for part in (parse_list(value) if isinstance(value, str) else value))
    except ValueError:
        raise DataError(f"option '{option}' must be comma-separated integers, not '{value}'") from None


def parse_flag(option: str, value: str | bool) -> bool:
    """Return yes or no as a bool; an option without a value means yes."""
    spellings = {"yes": True, "true": True, "1": True, "no": False, "false": False, "0": False, "": True}
    text = str(value).lower()
    if text not in spellings:
        raise DataError(f"option '{option}' must be yes or no, not '{value}'")
    return spellings[text]


def import_function(kind: str, path: str) -> Callable[..., Any]:
    """Return the callable named ``package.module:name``; ``kind`` says what it is, for errors."""
    module, _, attribute = path.partition(":")
    if not (module and attribute):
        raise DataError(f"the {kind} {path!r} must be named as package.module:function")

    try:
        members = vars(importlib.import_module(module))
    except ImportError as error:
        raise DataError(f"the {kind} {path} cannot be imported: {error}") from error

    functions = {name: value for name, value in members.items() if callable(value)}
    if attribute not in functions:
        raise DataError(f"module {module} has no function '{attribute}': {nearest(attribute, functions)}")

    function: Callable[..., Any] = functions[attribute]
    return function


def parse_number(option: str, value: str | float | None) -> float | None:
    """Return a number, or None for an empty value."""
    try:
        return None if value is None or value == "" else float(value)
    except ValueError:
        raise DataError(f"option '{option}' must be a number, not '{value}'") from None


def parse_mapping(columns: str | Mapping[str, Any]) -> tuple[Definition, ...]:
    """Parse the option ``columns``.

    Raises:
        DataError: the mapping is invalid; the message lists every mistake.
    """
    table: object = columns
    if isinstance(columns, str):
        try:
            table = json.loads(columns or "{}")
        except ValueError:
            raise DataError(
                'columns must be a table of names and SQL expressions, such as { age = "alter" }; to leave columns out'
                " of a table, use drop"
            ) from None

    mistakes: list[str] = []
    mapping = parse_definitions(
        table, "columns", lambda place, text: mistakes.append(f"{place}: {text}"), max_entries=MAX_MAPPED_COLUMNS
    )
    mistakes += [
        f"columns.{column.name}: only a plan's variable can read a linked table" for column in mapping if column.link
    ]
    if mistakes:
        raise DataError("\n".join(mistakes))
    return mapping
