"""The content of an answer: which of a script's tensors are sent, which stay with the party, and its metrics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np

from hansa.client import trees
from hansa.client.frozen import FrozenWeights, compute_sketch
from hansa.client.task import Task
from hansa.client.tensors import EXCHANGED_ROLES, ModelView, is_float, is_torch, match_names, to_array


@final
@dataclass
class SplitModel:
    """A trained model: the tensors to send, the arrays to keep in the state, and the sketches of its frozen weights."""

    sent: dict[str, Any] = field(default_factory=dict)
    local: dict[str, Any] = field(default_factory=dict)
    sketches: dict[str, Any] = field(default_factory=dict)


def name_paths(tensors: Mapping[str, Any], task: Task, model: ModelView | None = None) -> dict[str, str]:
    """Return the run's name for each of a script's tensors. Tied weights get the same name."""
    names = task.description.list_names()
    if model is not None:
        names |= trees.list_names(model.encode_structure())
        names |= model.list_aliases()
    names |= {name: name for name in task.arrays}

    return {path: names.get(known, known) for path, known in match_names(tensors, names).items()}


def split_model(model: ModelView, given: Mapping[str, Any] | None, task: Task, frozen: FrozenWeights) -> SplitModel:
    """Split a model by the roles that its framework declares. Tensors that are ``given`` are sent in place of its own."""
    result = SplitModel()
    is_sharded = model.is_sharded
    with model.gathered():
        own = model.list_tensors()
        tensors = model.get_all() if given is None else given
        run_names = {own_name: name for name, own_name in match_names(task.arrays, own).items()}
        known = own.keys() | trees.flatten(model.get_tree()).keys()
        result.sketches = frozen.inspect(model, run_names)

        for path, own_name in name_paths(tensors, task, model).items():
            name = run_names.get(own_name, own_name)
            is_trained = name in own and own[name].role in EXCHANGED_ROLES and is_float(own[name].value)
            if name in task.arrays or is_trained or name not in known:  # the node rejects those that the run lacks
                result.sent.setdefault(name, tensors[path])

        for name, (tensor, role) in own.items():
            may_change = role not in ("frozen", "constant") or name in frozen.changed
            if may_change and name not in run_names:
                result.local[name] = to_array(tensor)[0].copy()

        # A tree declares no frozen weights, but the plan's roles may.
        for name, entry in task.description.unsent.items():
            if entry.sketch is not None and name in result.sent and not model.is_module:
                result.sketches[name] = compute_sketch(result.sent.pop(name))

        if is_sharded:  # FSDP frees gathered parameters
            result.sent = {
                name: value.detach().clone() if is_torch(value) else value for name, value in result.sent.items()
            }

    return result


def split_tensors(tensors: Mapping[str, Any], task: Task, is_delta: bool) -> SplitModel:
    """Split the tensors of a script that has not shown its model, by the roles in the run's initial model.

    Raises:
        ValueError: the script has not tied the weights that the initial model ties.
    """
    named: dict[str, Any] = {}
    for path, name in name_paths(tensors, task).items():
        if name in named and not np.array_equal(to_array(named[name])[0], to_array(tensors[path])[0], equal_nan=True):
            raise ValueError(f"the initial model ties {path!r} to {name!r}, but the script sends different values")
        named[name] = tensors[path]

    result = SplitModel()
    for name, tensor in named.items():
        entry = task.description.unsent.get(name)
        if entry is None:
            result.sent[name] = tensor
        elif entry.role == "counter" or name in task.header["own_tensors"]:
            array, _ = to_array(tensor)
            if is_delta:
                array = np.asarray(array + task.supplied.get(name, 0), entry.dtype)
            result.local[name] = array
        elif entry.role == "frozen" and is_float(tensor):
            if not is_delta:
                result.sketches[name] = compute_sketch(tensor)
            elif _has_changed(to_array(tensor)[0], task.supplied.get(name, 0.0)):
                result.sent[name] = tensor  # the node rejects it

    return result


def _has_changed(difference: Any, start: Any) -> bool:
    """Return whether a difference from ``start`` is more than its rounding to 16 bits."""
    return bool((np.abs(difference) > np.abs(start) / 256 + 1e-7).any())


def flatten_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return metrics as single numbers. A list or a dict becomes one metric for each of its entries.

    >>> flatten_metrics({"loss": 1, "dice": [0.5, 0.25], "recall": {"ill": 0.75}})
    {'loss': 1.0, 'dice_0': 0.5, 'dice_1': 0.25, 'recall_ill': 0.75}

    Raises:
        TypeError: a value is not numeric.
    """
    numbers: dict[str, float] = {}
    for name, value in metrics.items():
        if not isinstance(value, (Mapping, list, tuple)):
            array, _ = to_array(value)
            value = array.item() if array.size == 1 else array.tolist()

        if isinstance(value, (Mapping, list, tuple)):
            entries = value.items() if isinstance(value, Mapping) else enumerate(value)
            numbers |= flatten_metrics({f"{name}_{key}": entry for key, entry in entries})
            continue

        try:
            numbers[str(name)] = float(value)
        except (TypeError, ValueError):
            raise TypeError(
                f"the metric {name!r} must be a number, or a list or dict of numbers, not {value!r}"
            ) from None

    return numbers
