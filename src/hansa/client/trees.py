"""Nested parameters: dicts, lists, tuples and JAX pytrees. A tensor's name is its path, joined with dots."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, MutableMapping
from numbers import Number
from typing import Any


def is_tensor(node: Any) -> bool:
    """Return whether a node is an array, a variable, a number, or a list of numbers."""
    if isinstance(node, (list, tuple)):
        return bool(node) and all(isinstance(item, (Number, list, tuple)) and is_tensor(item) for item in node)
    if isinstance(node, Mapping):
        return False
    return isinstance(node, Number) or hasattr(node, "shape")


def is_mutable(node: Any) -> bool:
    """Return whether a container's entries can be replaced."""
    return isinstance(node, (MutableMapping, list))


def join(path: str, key: Any) -> str:
    """Return the path of a container's entry."""
    return f"{path}.{key}" if path else str(key)


def list_children(node: Any) -> list[tuple[Any, Any]] | None:
    """Return a container's keys with their entries; None if the node is no container."""
    if node is None or is_tensor(node):
        return None
    if isinstance(node, Mapping):
        return list(node.items())
    if isinstance(node, (list, tuple)):
        return list(enumerate(node))

    jax = sys.modules.get("jax")
    if jax is None or jax.tree_util.all_leaves([node]):
        return None

    children, _ = jax.tree_util.tree_flatten_with_path(node, is_leaf=lambda child: child is not node)
    return [(str(key).strip(".[]'"), child) for (key,), child in children]


def rebuild(node: Any, entries: Mapping[Any, Any]) -> Any:
    """Return a container like ``node`` with other entries."""
    kind: Any = type(node)
    if isinstance(node, dict):
        return dict(entries)
    if isinstance(node, Mapping):
        return kind(entries)
    if isinstance(node, (list, tuple)):
        return kind(*entries.values()) if hasattr(node, "_fields") else kind(entries.values())

    structure = sys.modules["jax"].tree_util.tree_structure(node, is_leaf=lambda child: child is not node)
    return structure.unflatten(entries.values())


def map_tensors(convert: Callable[[str, Any], Any], node: Any, path: str = "") -> Any:
    """Return a copy of a tree in which each tensor is replaced by ``convert(name, tensor)``."""
    children = list_children(node)
    if children is None:
        return convert(path, node) if is_tensor(node) else node
    return rebuild(node, {key: map_tensors(convert, child, join(path, key)) for key, child in children})


def flatten(node: Any, path: str = "") -> dict[str, Any]:
    """Return a tree's tensors by name.

    >>> flatten({"dense": [{"kernel": 1.0}, {"kernel": 2.0}], "activation": "relu"})
    {'dense.0.kernel': 1.0, 'dense.1.kernel': 2.0}

    Raises:
        ValueError: two paths give the same name.
    """
    if is_tensor(node):
        return {path: node}

    tensors: dict[str, Any] = {}
    for key, child in list_children(node) or ():
        for name, tensor in flatten(child, join(path, key)).items():
            if name in tensors:
                raise ValueError(f"two tensors of the model have the path {name!r}; rename one of their keys")
            tensors[name] = tensor

    return tensors


def encode_structure(node: Any, get_name: Callable[[str, Any], str], path: str = "") -> Any:
    """Return a tree's structure as JSON data, with ``get_name(path, tensor)`` in place of each tensor.

    Texts are kept. A pytree of the user's own class becomes a dict.
    """
    if is_tensor(node):
        return get_name(path, node)

    children = list_children(node)
    if children is None:
        return {"text": node if isinstance(node, str) else None}

    kind = "dict"
    if isinstance(node, (list, tuple)):
        kind = "list" if isinstance(node, list) else "tuple"
    return {kind: [[key, encode_structure(child, get_name, join(path, key))] for key, child in children]}


def fill_structure(structure: Any, tensors: Mapping[str, Any]) -> Any:
    """Invert :func:`encode_structure`. A tensor that is not given is left out of a dict, and is None in a list."""
    if isinstance(structure, str):
        return tensors.get(structure)

    ((kind, content),) = structure.items()
    if kind == "text":
        return content
    if kind == "dict":
        given = [(key, child) for key, child in content if not isinstance(child, str) or child in tensors]
        return {key: fill_structure(child, tensors) for key, child in given}

    items = [fill_structure(child, tensors) for _, child in content]
    return items if kind == "list" else tuple(items)


def list_names(structure: Any, path: str = "") -> dict[str, str]:
    """Return the name of the tensor at each path of an encoded structure. Tied weights have one name and several paths."""
    if isinstance(structure, str):
        return {path: structure}

    ((kind, content),) = structure.items()
    names: dict[str, str] = {}
    if kind != "text":
        for key, child in content:
            names |= list_names(child, join(path, key))
    return names
