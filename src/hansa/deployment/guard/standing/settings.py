"""A plan's settings by dotted name, and which of them an owner may leave free to vary.

The rule is an allowlist, so that a new setting is fixed until someone has judged it. It holds the hyperparameters of
training, and the values that Hansa only passes on to the approved code. A free setting keeps its kind of value. A number
therefore never becomes a path, an import or another option, with which approved code could be made to do something else.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from hansa.config.toml import tables_of
from hansa.core.privacy.claim import DPClaim
from hansa.errors import ConfigError
from hansa.plan.resolved import omit_defaults
from hansa.privacy.statement import Statement

_NUMBER: Final = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
_WORD: Final = re.compile(r"[A-Za-z][\w-]*", re.ASCII)
_OPTION: Final = re.compile(r"[-+]*(\w[\w.-]*)", re.ASCII)
_PASSED_ON: Final = re.compile(r"(learner|protocol)\.(args|(run_|train_|evaluate_)?config)\..+")
_HYPERPARAMETER: Final = re.compile(
    r"seed|protocol\.deadline|(protocol|learner)\.(.+\.)?"
    r"((\w+_)?(learning_rate|lr|momentum|weight_decay)|beta[s12]|mu|warmup\w*|(optimizer|schedule)\.(?!name)\w+)"
)
_DURATION: Final = re.compile(r"(protocol|learner)\.(rounds|epochs)")
"""These determine the privacy loss of a run with DP."""
_PROTECTIVE: Final = re.compile(r"noise|sigma|(?<!adam_)epsilon|privacy|sec_?agg|(?<![a-z])dp(?![a-z])", re.IGNORECASE)
"""Matches the names with which code usually configures a protection of its own."""


def list_settings(statement: Statement) -> dict[str, Any]:
    """Return a plan's settings, including its defaults. Only those of the protocol and the learner are listed singly."""
    return _list_singly(statement.settings)


def format_claims(claims: tuple[DPClaim, ...]) -> str:
    """Return DP claims as an approval stores them.

    The epsilon for a replaced record is left out. It follows from the other terms.
    """
    return re.sub(r", example_replace_epsilon=[^,)]*", "", repr(claims))


def is_default_added_since(name: str, approved: str | None, current: str | None, plan: str) -> bool:
    """Return whether a term differs only by settings that an upgrade has added, and that the plan leaves at their default.

    Args:
        name, approved, current: the term, with its text in the approval and in the offer; None where it is absent.
        plan: the offered plan's resolved text.
    """
    stated = _list_singly(omit_defaults(tables_of(plan)))
    if approved is None:
        return name not in stated

    try:
        approved_value = ast.literal_eval(approved)
        current_value = ast.literal_eval(current or "")
    except ValueError, SyntaxError:  # the term is no setting
        return False
    return repr(_omit_added(current_value, approved_value, stated.get(name))) == approved


def _omit_added(current: Any, approved: Any, stated: Any) -> Any:
    """Return the ``current`` value without the keys of its tables that are neither ``approved`` nor ``stated``."""
    if isinstance(current, dict) and isinstance(approved, dict) and isinstance(stated, dict):
        kept = [key for key in current if key in approved or key in stated]
        return {key: _omit_added(current[key], approved.get(key), stated.get(key, {})) for key in kept}

    values = (current, approved, stated)
    if all(isinstance(value, list) and len(value) == len(current) for value in values):
        return list(map(_omit_added, *values, strict=False))
    return current


def _list_singly(tables: Mapping[str, Any]) -> dict[str, Any]:
    settings = dict(tables)
    for part in ("protocol", "learner"):
        settings.update(_flatten(part, settings.pop(part, {})))
        settings.update(_split_arguments(f"{part}.args", settings.get(f"{part}.args", ())))
    return settings


def _flatten(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    # The first pattern in ``roles`` that matches applies, so that table is compared whole, with its order.
    if not isinstance(value, Mapping) or not value or name == "learner.roles":
        yield name, value
        return

    for key, item in value.items():
        yield from _flatten(f"{name}.{key if _WORD.fullmatch(key) else json.dumps(key)}", item)


def _split_arguments(setting: str, arguments: Sequence[str]) -> dict[str, Any]:
    """Return each plain value of a command line as a setting, and the rest of the line as ``setting``.

    A value is named after its option, or else after its position.

    >>> _split_arguments("args", ["0.5", "-lr", "1e-3", "opt.decay=0", "a/b"])
    {'args.1': '0.5', 'args.lr': '1e-3', 'args.opt.decay': '0', 'args': [('',), '-lr', ('',), ('opt.decay=',), 'a/b']}
    """
    values: dict[str, Any] = {}
    line: list[object] = []
    previous = ""
    for position, argument in enumerate(arguments, start=1):
        option, equals, value = argument.rpartition("=")
        if not equals and previous.startswith("-") and "=" not in previous and not _NUMBER.fullmatch(previous):
            option = previous
        previous = argument

        if not describe_kind(value):
            line.append(argument)
            continue

        label = _OPTION.fullmatch(option)
        name = f"{setting}.{label[1] if label else position}"
        while name in values:
            name += f".{position}"
        values[name] = value
        line.append((argument.removesuffix(value),))  # a tuple, which no argument can equal

    return values | {setting: line}


def describe_kind(value: Any) -> str:
    """Return the kind of values among which a free setting may vary; empty if this value is not plain enough.

    >>> [describe_kind(value) for value in (0.1, "3e-4", "adam", [0.9, 0.99], "../rows.csv")]
    ['a number', 'a number', 'a word', 'numbers', '']
    """
    if isinstance(value, bool):
        return "true or false"
    if isinstance(value, int | float) or (isinstance(value, str) and _NUMBER.fullmatch(value)):
        return "a number"
    if isinstance(value, list | tuple) and value and all(describe_kind(item) == "a number" for item in value):
        return "numbers"
    return "a word" if isinstance(value, str) and _WORD.fullmatch(value) else ""


def list_variable(statement: Statement) -> list[str]:
    """Return the names of the settings that an owner may leave free."""
    names = []
    for name, value in list_settings(statement).items():
        kind = describe_kind(value)
        is_hyperparameter = _HYPERPARAMETER.fullmatch(name) or (_DURATION.fullmatch(name) and not statement.dp)
        is_harmless = _PASSED_ON.fullmatch(name) or (is_hyperparameter and kind != "a word")
        if kind and is_harmless and not _PROTECTIVE.search(name):
            names.append(name)
    return names


def resolve_names(statement: Statement, given: Collection[str]) -> tuple[str, ...]:
    """Return the full names of the settings to leave free. A name such as ``lr`` stands for all that end with it.

    Raises:
        ConfigError: a name stands for no setting that may vary.
    """
    variable = list_variable(statement)
    resolved: list[str] = []
    for name in given:
        ending = "." + name.lstrip("-").replace('"', "")
        matching = [candidate for candidate in variable if f".{candidate}".replace('"', "").endswith(ending)]
        if not matching:
            raise ConfigError(
                f"{name!r} cannot vary: the plan does not set it, it may bear on protection, or its value is no plain"
                f" number or word. These settings can: {', '.join(variable)}"
            )
        resolved += matching

    return tuple(dict.fromkeys(resolved))
