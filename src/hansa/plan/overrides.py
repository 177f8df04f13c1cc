"""Changes a plan's tables by dotted paths, as ``--set``, a search and a grid do.

An override changes one setting of the plan *with its defaults filled in*. ``learner.optimizer.learning_rate`` therefore works
on a plan that names no optimizer, and keeps the class, the schedule and the weight decay of the optimizer that it would get.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import is_dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeAlias

from hansa.config import registry, schema
from hansa.config.settings import settings
from hansa.config.toml import put, split_index, to_toml
from hansa.core.capabilities import get_learner_facts
from hansa.core.pipeline import stages
from hansa.errors import ConfigError
from hansa.plan.defaults.aggregation import choose_default_aggregation
from hansa.plan.defaults.draft import PlanDraft
from hansa.plan.defaults.filling import fill_defaults
from hansa.plan.defaults.implied_parts import make_plain_mean
from hansa.plan.defaults.table import PARTS
from hansa.plan.parsing import ATTACK, parse_file
from hansa.plan.pretrained import expand_pretrained

Place: TypeAlias = tuple[str, ...]
"""The keys that lead to a table, each with its index if it selects an item of a list, as in ``aggregation[0]``."""

_WITH_COMPONENTS: Final = (*PARTS, "data", ATTACK)
"""The top-level tables in which a bare name stands for a component."""


class Override(NamedTuple):
    """A new value for the setting at a dotted path, such as ``protocol.rounds``."""

    path: str
    value: Any


def override_settings(tables: dict[str, Any], overrides: Sequence[Override], folder: Path | None) -> None:
    """Apply overrides to a plan's tables in place.

    >>> tables = {"protocol": "fedavg", "learner": "softmax"}
    >>> override_settings(tables, [Override("learner.optimizer.momentum", 0.9)], None)
    >>> tables["learner"]
    {'name': 'softmax', 'optimizer': {'name': 'sgd', 'learning_rate': 0.1, 'momentum': 0.9}}

    Args:
        tables: the plan's parsed TOML.
        overrides: the changes, of which a later one wins.
        folder: the folder with the plan's modules and files; None if it has none.

    Raises:
        ConfigError: a path is malformed, or passes through a value that is not a table.
    """
    new_places: list[Place] = []
    for path, value in overrides:
        if path.startswith("aggregation[") and "aggregation" not in tables:
            _spell_out_aggregation(tables, folder)
        new_places += _open_path(tables, path)
        put(tables, path, deepcopy(value))  # a longer path may write into this value

    # A table that has been given a name selects another component, whose own defaults apply.
    unfilled_places = [place for place in new_places if _lacks_name(_get_table(tables, place))]

    # Outer tables come first, because the default of learner.optimizer depends on the component at learner.
    unfilled_places.sort(key=len)
    while unfilled_places:
        place = unfilled_places[0]
        default = _find_default_table(tables, place, unfilled_places, folder)
        _merge_default(_get_table(tables, place), default)

        # The merge has also filled the nested tables that the default spells out, and those now have their names.
        unfilled_places = [other for other in unfilled_places[1:] if _lacks_name(_get_table(tables, other))]


def _open_path(tables: dict[str, Any], path: str) -> list[Place]:
    """Replace each bare name on the way to a setting by a table with that name, and return the tables that the plan lacks."""
    keys = [key.strip() for key in path.split(".")]
    *table_keys, _ = keys
    if not table_keys or split_index(table_keys[0])[0] not in _WITH_COMPONENTS:
        return []

    missing_places = []
    for depth in range(1, len(table_keys) + 1):
        place = tuple(table_keys[:depth])
        parent = _get_table(tables, place[:-1])
        value = _get_table(tables, place)
        if isinstance(value, str) and place[-1] in parent:
            parent[place[-1]] = {"name": value}
        elif value is None:
            missing_places.append(place)
    return missing_places


def _get_table(tables: Mapping[str, Any], place: Place) -> Any:
    """Return the value at a place of a plan's tables; None if there is none."""
    value: Any = tables
    for key in place:
        name, index = split_index(key)
        value = value.get(name) if isinstance(value, Mapping) else None
        if index is not None:
            value = value[index] if isinstance(value, list) and index < len(value) else None
    return value


def _lacks_name(table: Any) -> bool:
    return isinstance(table, dict) and "name" not in table


def _merge_default(table: dict[str, Any], default: Mapping[str, Any]) -> None:
    """Give a table, and each nameless table in it, the entries of its default that it lacks."""
    given = dict(table)
    table.clear()
    table.update(default)
    for key, value in given.items():
        if _lacks_name(value) and isinstance(default.get(key), Mapping):
            _merge_default(value, default[key])
        table[key] = value


def _find_default_table(
    tables: Mapping[str, Any], place: Place, unfilled_places: Sequence[Place], folder: Path | None
) -> dict[str, Any]:
    """Return the table that a plan means by omitting the one at ``place``; empty if an empty table means the same.

    For ``learner.optimizer.momentum=0.9``, the plan is read without ``learner.optimizer``, which yields the optimizer that it
    would get. Its table is returned, to be merged with the momentum. For ``protocol.evaluation.every=5`` nothing is needed,
    since the plan reads the same with an empty ``protocol.evaluation`` as without one.

    Args:
        tables: the plan with its overrides.
        place: a table that only the overrides have created.
        unfilled_places: all such tables that are still incomplete, and so cannot be read.
        folder: as for :func:`override_settings`.
    """
    # Read the plan without the incomplete tables. The inner ones go first, while their parents still exist.
    complete = deepcopy(dict(tables))
    for unfilled in reversed(unfilled_places):
        del _get_table(complete, unfilled[:-1])[unfilled[-1]]

    default = _read_component(complete, place, folder)
    if not is_dataclass(default):
        return {}

    # The defaults also fill single settings of a table such as `evaluation`. Spelling those out would make them stated ones.
    _get_table(complete, place[:-1])[place[-1]] = {}
    if _read_component(complete, place, folder) == default:
        return {}

    default_table: dict[str, Any] = schema.write(default)
    if place == ("privacy",):  # this table's key already selects its class, so a plan file gives it no name
        default_table.pop("name", None)
    return default_table


def _spell_out_aggregation(tables: dict[str, Any], folder: Path | None) -> None:
    """Give a plan without ``[[aggregation]]`` the stages that it would get, so that an index can select one."""
    draft = _read_draft(tables, folder)
    if draft is not None:
        tables["aggregation"] = [schema.write(stage) for stage in stages(draft.aggregation)]


def _read_component(tables: Mapping[str, Any], place: Place, folder: Path | None) -> Any:
    """Return the value at a place of a plan with its defaults filled in; None if it has none, or cannot be read."""
    draft = _read_draft(tables, folder)
    if draft is None:
        return None

    part, index = split_index(place[0])
    value = getattr(draft, part, None)
    if index is not None and part == "aggregation":
        # The file has no table for a stage that is implied. Such stages come first, so a negative index counts from the end.
        index_from_end = index - len(tables[part])
        value = stages(value)[index_from_end]
    elif part == "learner" and (bundled_table := get_learner_facts(value).bundled_table) is not None:
        # A bundle's learner is not built here, and so has only its class's defaults.
        learner_settings = settings(registry.find("learners", bundled_table["name"]))
        class_defaults = {setting.name: setting.default for setting in learner_settings}
        value = SimpleNamespace(**{**class_defaults, **bundled_table})

    for key in place[1:]:
        value = getattr(value, key, None)
    return value


def _read_draft(tables: Mapping[str, Any], folder: Path | None) -> PlanDraft | None:
    """Return a plan's parts with their defaults; None if it has a fault, which the caller's own parsing reports."""
    plan_tables = {key: value for key, value in tables.items() if key != ATTACK}
    try:
        with warnings.catch_warnings(action="ignore"):
            fields = parse_file(to_toml(plan_tables), {}, "plan", folder).fields
            expanded = expand_pretrained(fields)
            draft = PlanDraft.from_fields({"aggregation": make_plain_mean(), **fields, **expanded})
            if "aggregation" not in fields:
                draft = replace(draft, aggregation=choose_default_aggregation(draft))
            if not fields.get("is_resolved"):
                draft = fill_defaults(draft, fields)
    except ConfigError:
        return None

    if expanded:  # the learner `pretrained` has been replaced by its head, which a path reaches through it
        draft = replace(draft, learner=replace(fields["learner"], head=draft.learner))
    return draft
