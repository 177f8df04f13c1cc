"""Compares the current API, CLI, settings, routes and messages with the ``surface.json`` of a release.

Each comparison takes its section of that file as ``old``, and yields one line per break. What was added is no break.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from tests.releases import python_api, snapshot
from tests.releases.harness import Breaks, Table, read_json
from tests.releases.signatures import compare_calls

WIDER: Final = {"int": "float"}
"""Types that may replace another without a break."""


def check_surface(release: Path, breaks: Breaks) -> None:
    """Compare names, commands, settings, routes and messages with those of a release."""
    surface = read_json(release / "surface.json")
    comparisons: dict[str, Callable[[Table], Iterable[str]]] = {
        "names": compare_names,
        "commands": compare_commands,
        "parts": compare_parts,
        "files": compare_files,
        "words": compare_words,
        "messages": compare_messages,
    }
    for section, compare in comparisons.items():
        with breaks.step(f"the {section} cannot be compared"):
            for line in compare(surface[section]):
                breaks.add(line)


# The Python API


def compare_names(old: Table) -> Iterator[str]:
    """Compare the public names of each module."""
    for module, entries in old.items():
        for name, entry in entries.items():
            try:
                value = python_api.resolve(module, name)
            except ImportError:
                yield f"{module}.{name}: gone"
                continue

            description = entry
            if "is" in entry:
                # A second name of a value is compared only if the two names have since come apart.
                if value is _resolve_or_none(entry["is"]):
                    continue
                first_module, _, first_name = entry["is"].rpartition(".")
                description = old[first_module][first_name]

            for line in _compare_value(description, value):
                yield f"{module}.{name}{line}"


def _resolve_or_none(qualified_name: str) -> Any:
    module, _, name = qualified_name.rpartition(".")
    try:
        return python_api.resolve(module, name)
    except ImportError:
        return None


def _compare_value(old: Table, value: Any) -> Iterator[str]:
    """Yield the breaks of a function or class, each as the text that follows its name."""
    if old["kind"] not in ("class", "function"):
        return
    is_class = isinstance(value, type)
    if not callable(value) or (old["kind"] == "class" and not is_class):
        yield f": no {old['kind']} any more"
        return

    if is_class:
        function = value.__init__
    elif inspect.isfunction(value):
        function = value
    else:
        function = value.__call__

    parameters = python_api.list_parameters(value)
    yield from compare_calls(old.get("parameters"), parameters, function, is_bound=function is not value)

    if is_class:
        yield from _compare_class(old, value)


def _compare_class(old: Table, cls: type) -> Iterator[str]:
    for base_name in old.get("bases", ()):
        base = _resolve_or_none(base_name)
        if isinstance(base, type) and base not in cls.__mro__:
            yield f": no subclass of {base_name} any more"

    members = python_api.list_members(cls)
    for name, old_parameters in old.get("members", {}).items():
        if name not in members:
            if not hasattr(cls, name):
                yield f".{name}: gone"
        elif old_parameters is None and members[name] is not None:
            yield f".{name}: an attribute became a method"
        elif old_parameters is not None and members[name] is None:
            yield f".{name}: a method became an attribute"
        else:
            method = inspect.getattr_static(cls, name, None)
            for line in compare_calls(old_parameters, members[name], method, is_bound=True):
                yield f".{name}{line}"

    for name in python_api.list_required_members(cls):
        if name not in old.get("required", ()):
            yield f": a user's own class must now have {name}"


# Commands


def compare_commands(old: Table) -> Iterator[str]:
    """Compare each command's arguments, flags and subcommands."""
    new = snapshot.describe_commands()
    for command, old_entry in old.items():
        if command not in new:
            yield f"{command}: gone"
            continue

        old_parameters = _label_parameters(old_entry)
        new_parameters = _label_parameters(new[command])
        for label, parameter in old_parameters.items():
            change = _describe_parameter_change(parameter, new_parameters.get(label))
            if change:
                yield f"{command} {label}: {change}"

        for label, parameter in new_parameters.items():
            if label not in old_parameters and "required" in parameter:
                yield f"{command} {label}: new, and must be given"

        for word in old_entry.get("words", ()):
            if word not in new[command].get("words", ()):
                yield f"{command} {word}: gone"


def _label_parameters(command: Table) -> Table:
    arguments = {f"argument {position}": argument for position, argument in enumerate(command["arguments"], 1)}
    return arguments | command["flags"]


def _describe_parameter_change(old: Table, new: Table | None) -> str:
    """Return how a command's argument or flag breaks its former use; empty if it does not."""
    if new is None:
        return "gone"
    if new["takes"] not in (old["takes"], WIDER.get(old["takes"])):
        return f"took {old['takes']} and takes {new['takes']}"
    if old.get("several") and not new.get("several"):
        return "can be given once only"

    default = new.get("default", "none")
    if "default" in old and old["default"] != default:
        return f"the default was {old['default']!r} and is {default!r}"
    return ""


# Settings


def compare_parts(old: Table) -> Iterator[str]:
    """Compare the settings of the parts that plans name. A break that several parts share is reported once."""
    new = snapshot.describe_parts()
    for group, parts in old.items():
        parts_by_break = defaultdict[str, list[str]](list)
        for name, settings in parts.items():
            if name not in new.get(group, {}):
                parts_by_break["itself: gone"].append(name)
                continue
            for line in _compare_settings(settings, new[group][name]):
                parts_by_break[line].append(name)

        for line, names in parts_by_break.items():
            yield f"plan, {group}: {line} (of {', '.join(names)})"


def compare_files(old: Table) -> Iterator[str]:
    """Compare the settings of ``hub.toml``, ``node.toml`` and a plan's other tables."""
    new = snapshot.describe_files()
    for title, settings in old.items():
        for line in _compare_settings(settings, new.get(title, {})):
            yield f"{title} {line}"


def _compare_settings(old: Table, new: Table) -> Iterator[str]:
    for path, old_setting in old.items():
        if path not in new:
            # A lost table is reported once, not with each of its settings. One that a name selects, such as
            # "optimizer(sgd)", has no entry of its own to be reported by.
            is_in_named_table = path.rpartition(".")[0].endswith(")")
            if is_in_named_table or not _lacks_table_of(path, new):
                yield f"{path}: gone"
            continue

        setting = new[path]
        lost = [label for label in old_setting["takes"] if not _accepts(setting["takes"], label)]
        if lost:
            yield f"{path}: takes no {', '.join(lost)} any more"
        elif "default" in old_setting and old_setting["default"] != setting.get("default"):
            yield f"{path}: the default was {old_setting['default']} and is {setting.get('default', 'none')}"

    for path, setting in new.items():
        # A required setting of a new table breaks no plan, since none has that table.
        if path not in old and "default" not in setting and not _lacks_table_of(path, old):
            yield f"{path}: new, and must be given"


def _lacks_table_of(path: str, settings: Table) -> bool:
    """Return whether the whole table that holds the setting ``path`` is missing from ``settings``."""
    table = path.rpartition(".")[0]
    if not table or table in settings:
        return False
    return not any(other.startswith(f"{table}.") for other in settings)


def _accepts(labels: Sequence[str], old_label: str) -> bool:
    """Return whether a setting that takes ``labels`` accepts values such as "int", "'ring'" or "list of str"."""
    if old_label == "any" or "any" in labels:
        return True

    container, _, value = old_label.rpartition(" ")
    is_literal_text = value.startswith("'")
    wider = "str" if is_literal_text else WIDER.get(value, value)
    return any(f"{container} {candidate}".strip() in labels for candidate in (value, wider, "any"))


# Routes and messages


def compare_words(old: Table) -> Iterator[str]:
    """Compare the routes, Prometheus series, extras and environment variables."""
    new = snapshot.describe_words()
    for kind, words in old.items():
        for word in words:
            if word not in new[kind]:
                yield f"{kind}: {word}: gone"


def compare_messages(old: Table) -> Iterator[str]:
    """Compare the fields of each message."""
    new = snapshot.describe_messages()
    for tag, old_fields in old.items():
        if tag in new:
            changes = _list_field_changes(old_fields, new[tag])
            if changes:
                yield f"message {tag}: {'; '.join(changes)}"
            continue

        other_versions = [other for other in new if other.partition("/")[0] == tag.partition("/")[0]]
        if other_versions:
            yield f"message {tag}: gone; there is {other_versions[0]}"
        else:
            yield f"message {tag}: gone"


def _list_field_changes(old: Table, new: Table) -> list[str]:
    """Return the changes of a message that an older reader would refuse.

    A reader refuses unknown fields. It also re-encodes a frame and compares, so it refuses one that lacks a field too.
    A tag may therefore only gain a field whose default is omitted from the encoding.
    """

    def has_parent_in(field: str, fields: Table) -> bool:
        # The fields within a lost or new struct are not reported besides the struct itself.
        parent = field.rpartition(".")[0]
        return not parent or parent in fields

    changes: dict[str, list[str]] = {"lost": [], "now requires": [], "now sends": [], "now omits": []}
    changes["lost"] = [field for field in old if field not in new and has_parent_in(field, new)]

    for field, presence in new.items():
        old_presence = old.get(field, "omitted")
        if presence == "required" and old_presence != "required" and has_parent_in(field, old):
            changes["now requires"].append(field)
        elif presence == "default" and old_presence == "omitted" and has_parent_in(field, old):
            changes["now sends"].append(field)
        elif presence == "omitted" and old_presence != "omitted":
            changes["now omits"].append(field)

    return [f"{change} {', '.join(fields)}" for change, fields in changes.items() if fields]
