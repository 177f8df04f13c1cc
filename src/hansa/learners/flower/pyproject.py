"""A Flower project's ``pyproject.toml``, and the ``--run-config`` option that overrides its run config."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

from hansa.config.text_files import decode_text
from hansa.config.toml import describe_error
from hansa.errors import ConfigError, nearest

PROJECT_FILE: Final = "pyproject.toml"

_ASSIGNMENT: Final = re.compile(
    r"""
    \s* (?P<key> [^\s=]+ ) \s*=
    (?P<value> \s*'[^']*' | \s*"(?:[^"\\]|\\.)*" | .*? )
    (?= \s+ [^\s=]+ \s*= | \s*\Z )  # a value ends where the next assignment begins
    """,
    re.VERBOSE | re.DOTALL,
)


@final
@dataclass(frozen=True)
class Pyproject:
    """What a Flower project declares.

    Args:
        folder: the folder of its ``pyproject.toml``.
        name: the project's name, or else the folder's.
        server_app, client_app: its components, as ``"package.module:name"``.
        run_config: its run config with the overrides. The keys of nested tables are joined with dots.
        num_supernodes: the number of nodes of its default federation; None if it declares none.
    """

    folder: Path
    name: str
    server_app: str
    client_app: str
    run_config: Mapping[str, Any]
    num_supernodes: int | None


def read_pyproject(project: Path, overrides: Mapping[str, Any] | None = None) -> Pyproject:
    """Read a project, given its folder or its ``pyproject.toml``.

    Raises:
        ConfigError: the file is invalid, or an override names a key that the run config lacks.
    """
    folder = project.parent if project.name == PROJECT_FILE else project
    document = _read_toml(folder / PROJECT_FILE, remedy="name the folder of a Flower project")
    flwr = _get_table(document, "tool", "flwr")
    components = _read_components(flwr, folder / PROJECT_FILE)

    return Pyproject(
        folder=folder,
        name=str(_get_table(document, "project").get("name") or folder.resolve().name),
        server_app=components["serverapp"],
        client_app=components["clientapp"],
        run_config=_read_run_config(flwr, overrides or {}),
        num_supernodes=_read_num_supernodes(flwr),
    )


def parse_run_config(arguments: Sequence[str], *, option: str = "--run-config") -> dict[str, Any]:
    """Return the overrides in the values of a repeatable option. Later ones win.

    As for ``flwr run``, each value is a TOML file, or assignments that are separated by spaces. In addition, a string
    needs no quotes.

    >>> parse_run_config(["lr=0.1 model.name='res net'", "data=my files/a.csv"])
    {'lr': 0.1, 'model.name': 'res net', 'data': 'my files/a.csv'}

    Raises:
        ConfigError: a value has neither form.
    """
    overrides: dict[str, Any] = {}
    for argument in arguments:
        is_file = argument.endswith(".toml") and ("=" not in argument or Path(argument).is_file())
        if is_file:
            overrides |= _flatten(_read_toml(Path(argument).expanduser(), remedy=f"check {option}"))
        else:
            overrides |= _parse_assignments(argument.strip(), option)
    return overrides


def _parse_assignments(text: str, option: str) -> dict[str, Any]:
    overrides: dict[str, Any] = {}
    position = 0
    while position < len(text):
        match = _ASSIGNMENT.match(text, position)
        if match is None:
            raise ConfigError(f"{option} takes KEY=VALUE pairs or a TOML file, not {text!r}")

        key = match["key"].strip("'\"")
        overrides |= _flatten({key: _parse_value(match["value"].strip(), option)})
        position = match.end()
    return overrides


def _parse_value(text: str, option: str) -> Any:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        if text.startswith(("'", '"')):
            raise ConfigError(f"{option} has the invalid string {text}; check its quotes and backslashes") from None
        return text


def _read_toml(path: Path, remedy: str) -> dict[str, Any]:
    text = ""
    try:
        text = decode_text(path.read_bytes())
        return tomllib.loads(text)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}; {remedy}") from None
    except ConfigError as error:
        raise ConfigError(f"{path} {error}") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path} {describe_error(text, error).replace('not TOML', 'not valid TOML', 1)}") from None


def _read_components(flwr: Mapping[str, Any], pyproject: Path) -> dict[str, str]:
    """Return the import paths of the project's ``serverapp`` and ``clientapp``."""
    components = {}
    for name in ("serverapp", "clientapp"):
        reference = _get_table(flwr, "app", "components").get(name)
        is_valid = isinstance(reference, str) and all(reference.partition(":"))  # no part of module:name is empty
        if not is_valid:
            raise ConfigError(f'{pyproject} needs {name} = "package.module:app" in [tool.flwr.app.components]')
        components[name] = str(reference)
    return components


def _read_run_config(flwr: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the project's run config with the overrides, each of which must replace an existing key."""
    run_config = _flatten(_get_table(flwr, "app", "config"))
    for key, value in _flatten(overrides).items():
        if key not in run_config:
            raise ConfigError(f"[tool.flwr.app.config] has no {key!r} to override; {nearest(key, run_config)}")
        run_config[key] = value
    return run_config


def _get_table(table: Mapping[str, Any], *keys: str) -> Mapping[str, Any]:
    """Return the nested table at a path of keys; empty if the path does not lead to a table."""
    for key in keys:
        table = table[key] if isinstance(table.get(key), Mapping) else {}
    return table


def _flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Join the keys of nested tables with dots, as Flower does for a run config.

    >>> _flatten({"model": {"depth": 2}, "lr": 0.1})
    {'model.depth': 2, 'lr': 0.1}
    """
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{key}.")
        elif isinstance(value, int | float | str):
            flat[prefix + key] = value
        else:
            raise ConfigError(
                f"the run config's {prefix + key!r} must be a number, a string or a boolean, not {value!r}"
            )

    return flat


def _read_num_supernodes(flwr: Mapping[str, Any]) -> int | None:
    """Return the ``num-supernodes`` of the project's default federation; None if it has none."""
    federations = _get_table(flwr, "federations")
    default = federations.get("default")
    names = [name for name in federations if name != "default"]
    if default is not None and default not in names:
        raise ConfigError(f"[tool.flwr.federations] has no federation {default!r}; {nearest(str(default), names)}")

    count: int | None = _get_table(federations, str(default), "options").get("num-supernodes")
    if count is not None and (type(count) is not int or count < 1):
        raise ConfigError(f"the number of parties (num-supernodes) must be a positive integer, not {count!r}")
    return count
