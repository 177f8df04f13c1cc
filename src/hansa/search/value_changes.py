"""Apply changes by dotted path to a plan or to simulation settings that are Python values.

Such a value cannot go through TOML, because it may hold a lambda, a module or a class that is not registered. The changes
are arranged as a tree, and each dataclass on their paths is rebuilt once with all of its new values, since some settings
are valid only together.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from typing import Any, Final, NoReturn, final

from hansa.config import registry, schema
from hansa.config.settings import shown
from hansa.config.toml import select_item, split_index
from hansa.core.pipeline import stages
from hansa.core.pipeline_typing import compose
from hansa.errors import ConfigError, nearest
from hansa.plan import DataSpec, Plan
from hansa.search.component_switch import select_kept_settings
from hansa.search.grid_design import SWITCHABLE
from hansa.simulation.settings import Simulation

_UNSET: Final = object()


@final
@dataclass
class _Node:
    """The changes at and below one path: a new value, and the changes to its parts, by key or by index."""

    path: str
    value: Any = _UNSET
    children: dict[str | int, _Node] = field(default_factory=dict)

    def to_plain(self) -> Any:
        """Return the new value with the changes to its parts. A name becomes a table if it gets settings."""
        if not self.children:
            return self.value

        if isinstance(self.value, list):
            items = list(self.value)
            for index, child in self.children.items():
                item = _select(items, index, child.path)
                items[int(index)] = child.overlay(item).to_plain()
            return items

        table: dict[Any, Any] = {}
        if isinstance(self.value, str):
            table["name"] = self.value
        elif isinstance(self.value, Mapping):
            table.update(self.value)

        for key, child in self.children.items():
            table[key] = child.overlay(table.get(key, _UNSET)).to_plain()
        return table

    def overlay(self, value: Any) -> _Node:
        """Return these changes applied to ``value``, unless they replace it."""
        return replace(self, value=value) if self.value is _UNSET else self


def is_plain(value: Any) -> bool:
    """Return whether TOML can express a value."""
    if isinstance(value, Mapping):
        return all(map(is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(is_plain, value))
    return value is None or isinstance(value, str | int | float)


def change_plan(plan: Plan, changes: Mapping[str, Any]) -> Plan:
    """Return a plan with changes, whose parts are adapted to each other again.

    Raises:
        ConfigError: a path names no setting, or the result is invalid.
    """
    root = _build_tree(changes)

    # A change of one part can change the defaults of another, so the variant starts from the parts as they were written.
    parts = dict(plan.written_parts) or {name: plan.get_original(name) for name in plan.adapted_parts}

    aggregation_node = root.children.pop("aggregation", None)
    if aggregation_node is not None:
        parts["aggregation"] = _change_aggregation(parts["aggregation"], aggregation_node)

    for key, node in root.children.items():
        name = _find_field(Plan, key, node.path)
        current = parts.get(name, getattr(plan, name))
        if name in SWITCHABLE and "name" in node.children:
            parts[name] = _switch_component(name, current if node.value is _UNSET else node.value, node)
        else:
            parts[name] = _change(current, _get_hint(Plan, name), node)

    return replace(plan, **parts, is_resolved=not plan.written_parts)


def change_simulation(settings: Simulation, changes: Mapping[str, Any]) -> Simulation:
    """Return simulation settings with the changes below ``simulation`` and ``attack``; see :func:`change_plan`."""
    root = _build_tree(changes)
    if "simulation" in root.children:
        settings = _change(settings, Simulation, root.children["simulation"]) or Simulation()

    if "attack" in root.children:
        node = root.children["attack"]
        if node.value is None:
            node.value = ()
        elif is_dataclass(node.value):
            node.value = (node.value,)
        settings = replace(settings, attacks=_change(settings.attacks, _get_hint(Simulation, "attacks"), node))
    return settings


def _build_tree(changes: Mapping[str, Any]) -> _Node:
    root = _Node("")
    for path, value in changes.items():
        node = root
        for key in path.split("."):
            name, index = split_index(key.strip())
            node = node.children.setdefault(name, _Node(f"{node.path}.{name}".removeprefix(".")))
            if index is not None:
                node = node.children.setdefault(index, _Node(f"{node.path}[{index}]"))
        node.value = value
    return root


def _change(current: Any, hint: Any, node: _Node) -> Any:
    """Return the new value of a setting of the type ``hint``."""
    if node.value is None:
        return None

    if node.value is not _UNSET:
        if is_plain(node.value):
            return _read(hint, node.to_plain(), node.path)
        current = node.value

    if not node.children:
        return current
    if current is None:
        return _read(hint, node.to_plain(), node.path)

    if isinstance(current, Mapping):
        return {**current, **{key: _change(current.get(key), Any, child) for key, child in node.children.items()}}
    if isinstance(current, list | tuple):
        return _change_items(current, node)
    if not is_dataclass(current):
        raise ConfigError(f"{node.path} is {shown(current)}, whose settings cannot be changed; vary it as a whole")

    if "name" in node.children and not hasattr(current, "name"):
        # A name chooses another class, such as another optimizer, with the settings that the current one has.
        return _read(hint, node.overlay(schema.write(current)).to_plain(), node.path)

    component: Any = current
    return replace(component, **_change_fields(type(component), component, node))


def _change_items(current: list[Any] | tuple[Any, ...], node: _Node) -> tuple[Any, ...]:
    items = list(current)
    for index, child in node.children.items():
        item = _select(items, index, child.path)
        if child.value is not _UNSET or "name" in child.children:
            raise ConfigError(
                f"{child.path}: an item of a list cannot be replaced; set one of its settings, or the whole list"
            )
        items[int(index)] = _change(item, type(item), child)
    return tuple(items)


def _select(items: list[Any], index: str | int, path: str) -> Any:
    if isinstance(index, str):
        raise ConfigError(f"{path}: {path.rpartition('.')[0]} is a list; select an item by its index, such as [0]")
    return select_item(items, index, path)


def _change_fields(kind: type, current: Any, node: _Node) -> dict[str, Any]:
    """Return the new values of the fields of ``kind`` that ``node`` changes. ``current`` has their present values."""
    values: dict[str, Any] = {}
    for key, child in node.children.items():
        name = _find_field(kind, key, child.path)
        values[name] = _change(getattr(current, name, None), _get_hint(kind, name), child)
    return values


def _switch_component(part: str, current: Any, node: _Node) -> Any:
    """Build the protocol or learner that ``node`` names, with the current one's settings as far as they carry over."""
    new_kind = registry.find(SWITCHABLE[part], node.children.pop("name").value)
    old_settings = schema.write(current) if is_dataclass(current) else {}
    old_settings.pop("name", None)

    kept_settings = select_kept_settings(part, type(current), new_kind, old_settings)
    values = {name: getattr(current, name) for name in kept_settings} | _change_fields(new_kind, current, node)
    try:
        return new_kind(**values)
    except TypeError as error:  # A required setting is missing.
        raise ConfigError(f"[{part}] {error}") from None


def _change_aggregation(current: Any, node: _Node) -> Any:
    """Return the new pipeline. Its stages are changed like the items of a list."""
    if node.value is None:
        node.value = [{"name": "mean"}]

    if node.value is _UNSET:
        parts = stages(current)
    elif isinstance(node.value, list):
        parts = [_read_stage(stage, f"aggregation[{index}]") for index, stage in enumerate(node.value)]
    else:
        parts = stages(node.value)
    return compose(_change_items(parts, node))


def _read_stage(stage: Any, path: str) -> Any:
    return schema.read_entry("stages", stage, path, _raise_error) if is_plain(stage) else stage


def _find_field(kind: type, key: str | int, path: str) -> str:
    """Return a key if it names a field of ``kind``, and otherwise raise ``ConfigError``."""
    names = [entry.name for entry in fields(kind) if entry.init]
    if key in names:
        return str(key)
    raise ConfigError(f"[{path}] '{schema.display_name(kind)}' has no setting '{key}'; {nearest(str(key), names)}")


def _get_hint(kind: type, name: str) -> Any:
    """Return the type by which a field's plain values are read."""
    if kind is Plan:
        # The annotations of a plan's fields are interfaces, and not what a file is read as.
        hints = {"data": DataSpec, "privacy": registry.find("budgets", "privacy")}
        return hints.get(name, Any)
    return schema.resolve_hints(kind)[name]


def _read(hint: Any, data: Any, path: str) -> Any:
    """Convert plain data as a plan file's would be."""
    if path == "data.partition":
        return schema.read_entry("partitioners", data, path, _raise_error)

    value = schema.read(hint, data, path, _raise_error)
    if isinstance(value, DataSpec) and value.partition is not None and is_plain(value.partition):
        return replace(value, partition=_read(Any, value.partition, "data.partition"))
    return value


def _raise_error(path: str, message: str) -> NoReturn:
    raise ConfigError(f"[{path}] {message}")
