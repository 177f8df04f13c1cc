"""A Keras 3 model, on any backend.

Keras numbers unnamed layers and variables per process (``dense_7``), and two variables may share a path. Names are
therefore built from the model's structure, on which all parties agree.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple, final

from hansa.client.models.pytorch import TorchView
from hansa.client.party_log import warn_once
from hansa.client.tensors import ModelTensor, ModelView


@final
class KerasView(ModelView):
    """Its tree maps each layer's name to the list of its weights, as ``layer.set_weights`` takes them.

    Raises:
        ValueError: the model is not built.
    """

    def __init__(self, model: Any) -> None:
        if not model.weights and getattr(model, "_input_shape", None):  # NVFlare's convention for an unbuilt model
            model.build(model._input_shape)
        if not model.weights:
            raise ValueError("the Keras model has no weights yet; give it a keras.Input, or call it on one batch first")
        self._model = model

    def list_tensors(self) -> dict[str, ModelTensor]:
        return {entry.name: ModelTensor(entry.variable, entry.role) for entry in name_variables(self._model)}

    def get_tree(self) -> dict[str, Any]:
        layers = _get_children(self._model)
        names = _renumber([(layer.name, type(layer).__name__) for layer in layers])
        return {names[index]: list(layer.weights) for index, layer in enumerate(layers) if layer.weights}

    def list_aliases(self) -> dict[str, str]:
        if not hasattr(self._model, "named_parameters"):
            return {}

        names = {id(entry.variable.value): entry.name for entry in name_variables(self._model)}
        parameters = self._model.named_parameters(remove_duplicate=False)
        return {path: names[id(parameter)] for path, parameter in parameters if id(parameter) in names}

    def for_run(self, names: Collection[str]) -> ModelView:
        aliases = self.list_aliases()
        exchanged = {aliases[name] for name in names if name in aliases}
        if not exchanged:
            return self

        if any(role == "statistic" and name not in exchanged for name, (_, role) in self.list_tensors().items()):
            warn_once(
                "the run's model names this Keras model's tensors as PyTorch does and lacks its moving statistics, so each"
                " party keeps its own. To average them, write the initial model again with HANSA_SAVE_MODEL"
            )
        return _TorchNamedView(self._model)


@final
class _TorchNamedView(TorchView):
    """A Keras model on PyTorch under the names of its torch parameters, for a stored model that has those names."""

    def list_tensors(self) -> dict[str, ModelTensor]:
        # To PyTorch, every variable without gradients looks frozen. Moving statistics differ between the parties, though,
        # so they stay with each party as counters do.
        local = {id(entry.variable.value) for entry in name_variables(self.module) if entry.role != "frozen"}
        return {
            name: ModelTensor(value, "counter" if role == "frozen" and id(value) in local else role)
            for name, (value, role) in super().list_tensors().items()
        }


class NamedVariable(NamedTuple):
    """A variable with its name, the layer that owns it, and its role."""

    name: str
    variable: Any
    layer: Any
    role: str


def name_variables(model: Any) -> list[NamedVariable]:
    """Return all variables of a built model, including the states of its seed generators."""
    trainable = {id(variable) for variable in model.trainable_variables}
    entries: dict[int, NamedVariable] = {}
    for prefix, layer, is_frozen in _walk(model, prefix="", is_frozen=False):
        # A layer's ``variables`` include those of its children, which are named when the walk reaches them.
        child_variable_ids = {id(variable) for child in _get_children(layer) for variable in child.variables}
        variables = [variable for variable in layer.variables if id(variable) not in child_variable_ids]

        names = _renumber([(variable.name, "variable") for variable in variables])
        for name, variable in zip(names, variables):
            role = "trainable" if id(variable) in trainable else _get_role(variable, layer, is_frozen)
            # A shared variable keeps its first name.
            entries.setdefault(id(variable), NamedVariable(prefix + name, variable, layer, role))

    return list(entries.values())


def _get_role(variable: Any, layer: Any, is_frozen: bool) -> str:
    """Return the role of a variable that Keras does not train."""
    keras = sys.modules["keras"]
    if isinstance(layer, keras.layers.Normalization):
        return "constant"
    if variable.name == "seed_generator_state":
        return "counter"

    if isinstance(layer, keras.layers.BatchNormalization):  # only its own flag selects inference mode
        is_moving = variable is layer.moving_mean or variable is layer.moving_variance
        return "statistic" if is_moving and layer.trainable else "frozen"

    # A custom layer may update any of its variables in training, so they count as running statistics.
    is_built_in = type(layer).__module__.startswith("keras.")
    is_updated = not is_built_in or isinstance(layer, keras.layers.SpectralNormalization)
    if is_updated and not is_frozen:
        return "statistic"
    return "frozen" if "float" in str(variable.dtype) else "counter"  # the parties compare only floats


def _walk(layer: Any, prefix: str, is_frozen: bool) -> Iterator[tuple[str, Any, bool]]:
    """Yield each layer with the prefix of its variables' names, and whether it or a layer around it is frozen."""
    is_frozen = is_frozen or not layer.trainable
    yield prefix, layer, is_frozen

    children = _get_children(layer)
    names = _renumber([(child.name, type(child).__name__) for child in children])
    for name, child in zip(names, children):
        yield from _walk(child, f"{prefix}{name}.", is_frozen)


def _get_children(layer: Any) -> list[Any]:
    return list(layer._flatten_layers(include_self=False, recursive=False))  # only models have a public list


def _renumber(names: Sequence[tuple[str, str]]) -> list[str]:
    """Return unique names for siblings, given as (name, class name); generated names are counted from 0.

    >>> _renumber([("dense_7", "Dense"), ("block_3", "Dense"), ("dense_9", "Dense"), ("block_3", "Dense")])
    ['dense', 'block_3', 'dense_1', 'block_3_1']
    """
    counts = Counter[str]()
    result = list[str]()
    for name, kind in names:
        stem = re.sub(r"_\d+$", "", name)
        is_generated = stem.replace("_", "") == kind.lower().replace("_", "")
        if not is_generated:
            stem = name.replace(".", "_")

        candidate = stem
        while candidate in result:
            counts[stem] += 1
            candidate = f"{stem}_{counts[stem]}"
        result.append(candidate)

    return result
