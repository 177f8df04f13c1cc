"""Adapter from a Keras model on the JAX backend to pure functions."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, final, runtime_checkable

import jax
import numpy as np

from hansa.errors import ConfigError
from hansa.learners.training.global_rng import forked

if TYPE_CHECKING:
    from hansa.learners.keras.variables import Entry


@runtime_checkable
class Stateless(Protocol):
    """The subset of the Keras model interface by which the learner recognizes one."""

    name: str
    built: bool
    trainable_variables: Sequence[Any]
    non_trainable_variables: Sequence[Any]

    def stateless_call(
        self, trainable: Sequence[Any], others: Sequence[Any], x: Any, *, training: bool, return_losses: bool
    ) -> tuple[Any, Any, Any]:
        """Return the outputs, the updated non-trainable variables and the model's auxiliary losses."""
        ...


@final
class KerasAdapter:
    """The pure functions of the model that ``make`` builds.

    Their variables are ``{layer: {name: value}}``, and hold the trainable variables and the statistics. Frozen variables
    are constants of the functions, from the model that is built with seed 0.
    """

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make

    @cached_property
    def _model(self) -> Any:
        """The model whose structure and frozen values the functions use."""
        # The first use may be inside a traced function, where building must still give concrete values.
        with jax.ensure_compile_time_eval():
            return _build_model(self._make, 0)

    @cached_property
    def _exchanged(self) -> dict[tuple[str, str], Entry]:
        """The variables that the parties exchange, by layer name and variable name."""
        return _name_exchanged(self._model)

    def init(self, key: Any, x: Any) -> dict[str, dict[str, Any]]:
        """Return the variables of a new model."""
        with jax.ensure_compile_time_eval():
            seed = int(np.asarray(jax.random.key_data(key))[0])
            model = _build_model(self._make, seed)
            return _nest({path: entry.variable.value for path, entry in _name_exchanged(model).items()})

    def apply(self, variables: Any, x: Any, **kwargs: Any) -> Any:
        """Return the outputs."""
        output, _, _ = self.call(variables, x, **kwargs)
        return output

    def call(self, variables: Any, x: Any, rngs: Any = None, training: bool = False) -> tuple[Any, Any, list[Any]]:
        """Return the outputs, the variables with updated statistics, and the losses of regularizers and ``add_loss``."""
        model = self._model
        non_trainable = model.non_trainable_variables

        # The values are keyed by the id of their variable. Frozen ones keep those of the built model.
        values = {id(variable): variable.value for variable in non_trainable}
        values |= {id(entry.variable): variables[layer][name] for (layer, name), entry in self._exchanged.items()}

        # Keras keeps the random state of dropout in variables too, which are here derived from JAX's key.
        if rngs is not None:
            seeds = [variable for variable in non_trainable if variable.name == "seed_generator_state"]
            keys = jax.random.split(rngs["dropout"], max(len(seeds), 1))
            for key, seed in zip(keys, seeds, strict=False):
                values[id(seed)] = jax.random.key_data(key).astype(seed.dtype)

        trainable = [values[id(variable)] for variable in model.trainable_variables]
        state = [values[id(variable)] for variable in non_trainable]
        output, state, losses = model.stateless_call(trainable, state, x, training=training, return_losses=True)

        for variable, value in zip(non_trainable, state, strict=True):
            is_integer = "float" not in str(variable.dtype) and variable.name != "seed_generator_state"
            if is_integer and value is not values[id(variable)]:
                raise ConfigError(
                    f"the Keras model {model.name} updates {variable.path!r}, which is {variable.dtype}; only the learner"
                    " Keras carries such variables from step to step, so use that instead of Jax"
                )

        values |= zip(map(id, non_trainable), state, strict=True)
        updated = _nest({path: values[id(entry.variable)] for path, entry in self._exchanged.items()})
        return output, updated, losses

    def constrain(self, variables: Any) -> Any:
        """Return the variables after their constraints."""
        constrained = {}
        for (layer, name), entry in self._exchanged.items():
            value = variables[layer][name]
            constraint = entry.variable.constraint
            constrained[layer, name] = constraint(value) if constraint else value
        return _nest(constrained)

    def has_constraints(self) -> bool:
        """Return whether a trainable variable has a constraint."""
        return any(variable.constraint is not None for variable in self._model.trainable_variables)

    def list_statistics(self) -> frozenset[str]:
        """Return the names of the statistics in the layout."""
        return frozenset(".".join(path) for path, entry in self._exchanged.items() if entry.spec.role == "statistic")

    @cached_property
    def fingerprint(self) -> bytes:
        """The fingerprint of the frozen variables."""
        from hansa.learners.keras.variables import fingerprint_frozen, list_variables

        fixed = [entry.variable for entry in list_variables(self._model) if entry.spec.role in ("frozen", "constant")]
        return fingerprint_frozen(0, fixed)

    def matches(self, fingerprint: bytes) -> bool:
        """Return whether a layout's fingerprint describes this model's frozen variables, up to rounding."""
        from hansa.learners.keras.variables import is_same_frozen

        return is_same_frozen(self.fingerprint, fingerprint)

    def restore(self, variables: Any) -> Any:
        """Return a new Keras model with these variables."""
        model = _build_model(self._make, 0)
        for (layer, name), entry in _name_exchanged(model).items():
            entry.variable.assign(variables[layer][name])
        return model


def _build_model(make: Callable[[], Any], seed: int) -> Stateless:
    """Return a model with random values from ``seed``.

    Raises:
        ConfigError: Keras runs on another backend, or the model is not built.
    """
    import keras

    if keras.backend.backend() != "jax":
        raise ConfigError(
            f"Jax trains Keras models on the backend 'jax', but Keras runs on {keras.backend.backend()!r}; set KERAS_BACKEND=jax"
            " before keras is imported, or use the learner Keras"
        )

    with forked() as set_seed:
        set_seed(seed)
        model: Stateless = make()

    if not model.built:
        raise ConfigError(f"the Keras model {model.name} is not built; start it with keras.Input(shape)")
    return model


def _name_exchanged(model: Stateless) -> dict[tuple[str, str], Entry]:
    """Return the trainable variables and statistics by layer name and variable name.

    A layer's name is Keras's path with its numbers counted per model, and distinct for each layer.
    """
    from hansa.learners.keras.variables import list_variables

    layer_names: dict[tuple[int, str], str] = {}
    named = {}
    for entry in list_variables(model):
        if entry.spec.role not in ("trainable", "statistic") or "float" not in entry.spec.dtype:
            continue

        path = entry.variable.path.rpartition("/")[0]
        layer_key = (id(entry.layer), path)
        if layer_key not in layer_names:
            layer_names[layer_key] = _name_layer(path, layer_names.values())

        variable_name = entry.spec.name.rpartition(".")[2]
        named[layer_names[layer_key], variable_name] = entry

    return named


def _name_layer(path: str, earlier_names: Iterable[str]) -> str:
    """Return a layer's path without Keras's numbers, numbered after the earlier layers of that name."""
    stem = "/".join(map(_strip_number, path.split("/"))).replace(".", "_") or "model"
    count = sum(_strip_number(name) == stem for name in earlier_names)
    return f"{stem}_{count}" if count else stem


def _strip_number(name: str) -> str:
    return re.sub(r"_\d+$", "", name)


def _nest(values: Mapping[tuple[str, str], Any]) -> dict[str, dict[str, Any]]:
    """Turn values by (layer, name) into ``{layer: {name: value}}``."""
    nested: dict[str, dict[str, Any]] = {}
    for (layer, name), value in values.items():
        nested.setdefault(layer, {})[name] = value
    return nested
