"""Expand a grid's methods and varied settings into configurations, each with its labels and its changes to the plan.

A *change* is a dotted path with its new value. Whatever form a user chose for it, it leaves this module in one form:
a table is split into one change per setting, so that it keeps the plan's other settings, and a protocol or learner that is
chosen by name becomes a change of ``protocol.name`` or ``learner.name``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.config import schema
from hansa.config.settings import shown
from hansa.core.learner import Learner
from hansa.core.pipeline import Stage, stages
from hansa.core.protocol import Aggregation
from hansa.data import Dataset, FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.reporting.experiments.experiment import Label, format_label

METHOD: Final = "method"
"""The setting under which results list a method's name."""
WHOLE_PLAN: Final = "plan"
"""The path of a change that replaces the plan itself."""
SWITCHABLE: Final = {"protocol": "protocols", "learner": "learners"}
"""The parts that keep their settings when another is chosen by name, with their registry groups."""


class Configuration(NamedTuple):
    """One experiment of a grid.

    Args:
        labels: its value of each axis, for display.
        changes: its changes, with the shortest paths first.
        effective_labels: the labels without those of settings in a table that the method removes.
    """

    labels: dict[str, Label]
    changes: dict[str, Any]
    effective_labels: dict[str, Label]


class _Level(NamedTuple):
    """One value of an axis."""

    label: Label
    changes: dict[str, Any]


def list_configurations(methods: Mapping[str, Any] | Sequence[Any], vary: Mapping[str, Any]) -> list[Configuration]:
    """Return every combination of a method and the settings' values. The last setting changes fastest.

    >>> list_configurations({}, {"protocol": [{"name": "fedprox", "mu": 0.1}]})[0][:2]
    ({'protocol': 'fedprox(mu=0.1)'}, {'protocol.name': 'fedprox', 'protocol.mu': 0.1})

    Raises:
        ConfigError: an axis has no values or repeats one, or two axes set the same setting.
    """
    if not isinstance(vary, Mapping):
        raise ConfigError(f"vary must map each setting to a list of its values, not {shown(vary)}")

    axes = {METHOD: _read_methods(methods)} if methods else {}
    for setting, values in vary.items():
        if setting == METHOD:
            raise ConfigError("a plan has no setting 'method'; pass the methods as methods, or vary 'protocol'")
        axes[setting] = [
            _Level(label, _split_change(setting, value)) for label, value in _label_values(setting, values)
        ]

    configurations = []
    for levels in product(*axes.values()):
        changes = _merge_changes(levels)
        labels = {}
        effective_labels = {}
        for setting, level in zip(axes, levels, strict=True):
            labels[setting] = level.label
            if not level.changes or level.changes.keys() & changes.keys():
                effective_labels[setting] = level.label
        configurations.append(Configuration(labels, changes, effective_labels))
    return configurations


def _read_methods(methods: Mapping[str, Any] | Sequence[Any]) -> list[_Level]:
    """Return the methods as levels. A method is a table of changes, a whole plan, an aggregation, a learner or a protocol."""
    levels = []
    for label, method in _label_values("methods", methods):
        changes: dict[str, Any]
        if isinstance(method, Plan):
            changes = {WHOLE_PLAN: method}
        elif isinstance(method, Mapping) and "name" not in method:
            changes = _split_table("", method)
        elif isinstance(method, Aggregation | Stage):
            changes = {"aggregation": method}
        elif isinstance(method, Learner):
            changes = {"learner": method}
        else:
            changes = _split_change("protocol", method)
        levels.append(_Level(label, changes))
    return levels


def _label_values(setting: str, values: Any) -> list[tuple[Label, Any]]:
    """Return an axis's values with their labels, which are the keys if the values are in a mapping."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise ConfigError(f"{setting}: expected a list of values, not {shown(values)}")

    if isinstance(values, Mapping):
        labelled = [(_make_label(label), _from_numpy(value)) for label, value in values.items()]
    else:
        labelled = [(_make_label(value), _from_numpy(value)) for value in values]

    if not labelled:
        raise ConfigError(f"{setting}: the list of values is empty")

    labels = [label for label, _ in labelled]
    for label in labels:
        if labels.count(label) > 1:
            raise ConfigError(
                f"{setting}: two values are both shown as {label!r}; remove one, or name them, as in {{'first': ..., 'second': ...}}"
            )
    return labelled


def _from_numpy(value: Any) -> Any:
    """Return a value with Python's numbers and lists in place of NumPy's, which come from ``np.logspace`` and the like."""
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, dict):
        return {key: _from_numpy(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_from_numpy(item) for item in value]
    return value


def _make_label(value: Any) -> Label:
    value = _from_numpy(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    if isinstance(value, Plan):
        return value.name or _make_label(value.protocol)

    parts = stages(value)
    return " | ".join(_format_plain(_write_with_name(part)) for part in parts)


def _write_with_name(value: Any) -> Any:
    """Return a value as plain data, with the name of its class if it is a component that is not registered."""
    plain = schema.write(value)
    if isinstance(plain, dict) and not isinstance(value, Mapping):
        return {"name": type(value).__name__} | plain
    return plain


def _format_plain(value: Any) -> str:
    """Format plain data compactly, and a component like a call."""
    if isinstance(value, Mapping):
        settings = ", ".join(f"{key}={_format_plain(item)}" for key, item in value.items() if key != "name")
        name = value.get("name")
        if name and settings:
            return f"{name}({settings})"
        return str(name or settings or "default")

    if isinstance(value, list):
        return f"[{', '.join(map(_format_plain, value))}]"
    if value is None or isinstance(value, bool):
        return str(value).lower()
    return format_label(value)


def _split_change(path: str, value: Any) -> dict[str, Any]:
    """Return a change in the form that the module's docstring describes."""
    if path in SWITCHABLE and isinstance(value, str):
        return {f"{path}.name": value}

    # These are lists of tables in a plan, but a single stage or attack is the common case.
    if path in ("aggregation", "attack") and isinstance(value, str | Mapping | list):
        items = value if isinstance(value, list) else [value]
        return {path: [{"name": item} if isinstance(item, str) else item for item in items]}

    if not isinstance(value, Mapping):
        return {path: value}

    is_data_by_role = any(isinstance(item, Dataset | FederatedData) for item in value.values())
    if path in SWITCHABLE or not ("name" in value or is_data_by_role):
        return _split_table(f"{path}.", value)
    return {path: value}


def _split_table(prefix: str, table: Mapping[str, Any]) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    for key, value in table.items():
        changes |= _split_change(f"{prefix}{key}", value)
    return changes


def _merge_changes(levels: Sequence[_Level]) -> dict[str, Any]:
    """Return the changes of one value from each axis, with the shortest paths first."""
    changes: dict[str, Any] = {}
    for level in levels:
        for path, value in level.changes.items():
            if path == "seed":
                raise ConfigError("the grid sets each run's seed; pass the seeds as seeds, such as seeds = [7, 11]")
            if path == "attacks":
                raise ConfigError("a grid names its settings as a plan file does, so write 'attack' for 'attacks'")
            if path in changes:
                raise ConfigError(f"{path} is set twice, by a method or by varied settings; set it in one place")
            changes[path] = value

    # A method without some table, such as the baseline without [privacy], is the same for all values of that table's settings.
    removed_tables = tuple(f"{path}." for path, value in changes.items() if value is None)
    paths = [path for path in changes if not path.startswith(removed_tables)]
    paths.sort(key=lambda path: path.count("."))
    return {path: changes[path] for path in paths}
