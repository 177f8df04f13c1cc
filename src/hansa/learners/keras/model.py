"""A compiled Keras model that trains one party after another, with all its state swapped in between.

Tracing a training step takes seconds, so parties share one :class:`LocalModel`. Its variables fall into three groups:

- *Parameters* (trainable variables and statistics of any dtype) are exchanged: see ``load`` and ``read_params``.
- *State* (counters, random states and the optimizers' variables) stays with a party: see ``load_state`` and
  ``read_state``.
- *Fixed* variables (frozen and constant ones) keep the values with which the model was built.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, final
from zlib import crc32

import keras
import numpy as np

from hansa.core.encoded_tensors import decode_tensors, encode_tensors, mark_encoded
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, make_layout, override_roles
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.keras.variables import (
    Entry,
    find_variables,
    fingerprint_frozen,
    is_same_frozen,
    list_variables,
    read_value,
)
from hansa.learners.training.global_rng import forked

_IMPORTING_PROCESS: Final = os.getpid()


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators that Keras draws from, and restore them on exit."""
    with ExitStack() as stack:
        seed_numpy_and_python = stack.enter_context(forked())
        seed_numpy_and_python(seed)
        if keras.backend.backend() == "torch":
            import torch

            stack.enter_context(torch.random.fork_rng(devices=[]))
            torch.default_generator.manual_seed(seed)
        yield


def reseed_on_start(seed: int) -> Any:
    """Return a callback that seeds torch in each epoch, because only a model's first ``fit`` draws a trial batch."""

    def reseed(epoch: int, logs: Any) -> None:
        if keras.backend.backend() == "torch":
            import torch

            epoch_seed = int(Key.root(seed).child("epoch", epoch).generator().integers(2**32))
            torch.default_generator.manual_seed(epoch_seed)

    return keras.callbacks.LambdaCallback(on_epoch_begin=reseed)


def build_model(factory: Callable[[], Any], seed: int) -> Any:
    """Return the factory's model, with random values from ``seed``.

    Raises:
        ConfigError: it is no built and compiled Keras model.
    """
    if os.getpid() != _IMPORTING_PROCESS and keras.backend.backend() != "torch":
        raise ConfigError(f"{keras.backend.backend()} would deadlock in a forked process; set workers = 1")

    with seeded(seed):
        model = factory()

    if not isinstance(model, keras.Model):
        raise ConfigError(f"Keras.model must return a keras.Model, not {type(model).__name__}")
    if not model.built or not model.weights:
        raise ConfigError(
            f"the Keras model {model.name} is not built; start it with keras.Input(shape), or call it once in the factory"
        )
    if not model.compiled:
        raise ConfigError(f"the Keras model {model.name} is not compiled; call compile(optimizer, loss) in the factory")
    return model


def _apply_role(entry: Entry) -> None:
    """Make Keras treat a variable according to the role that the user gave it."""
    entry.variable.trainable = entry.spec.role == "trainable"

    is_batch_norm = isinstance(entry.layer, keras.layers.BatchNormalization)
    if is_batch_norm and entry.variable is entry.layer.moving_mean:
        # The layer's flag decides whether it updates its statistics. The public setter would also change gamma and beta.
        entry.layer._trainable = entry.spec.role == "statistic"


def _stays_with_party(spec: TensorSpec, sent: Collection[str] | None) -> bool:
    """Return whether a variable of integers is missing from the run's model."""
    return spec.role == "statistic" and "float" not in spec.dtype and sent is not None and spec.name not in sent


@final
class LocalModel:
    """The user's model, with its variables sorted by role.

    Args:
        factory: returns the compiled model.
        roles: the user's overrides.
        seed: the seed of its random values.
        sent: the tensors of the run's model; None for a new model.
    """

    def __init__(
        self,
        factory: Callable[[], Any],
        roles: Mapping[str, TensorRole],
        seed: int,
        sent: Collection[str] | None = None,
    ) -> None:
        self._factory = factory
        self._seed = seed
        self.model = build_model(factory, seed)

        declared = list_variables(self.model)
        specs = override_roles([entry.spec for entry in declared], roles)
        specs = [replace(spec, role="counter") if _stays_with_party(spec, sent) else spec for spec in specs]
        self.entries = [replace(entry, spec=spec) for entry, spec in zip(declared, specs, strict=True)]
        for before, entry in zip(declared, self.entries, strict=True):
            if entry.spec.role != before.spec.role:
                _apply_role(entry)

        self._variables = {entry.spec.name: entry.variable for entry in self.entries}
        self._fixed = self._select("frozen", "constant")
        layout = make_layout(specs, fingerprint_frozen(seed, list(self._fixed.values())))
        self.layout = mark_encoded(layout, {name: read_value(self._variables[name]) for name in sorted(layout.buffers)})
        self._checksums = self._checksum_fixed()

        self.optimizers = [value for value in vars(self.model).values() if isinstance(value, keras.Optimizer)]
        # Keras would build an optimizer in its first step, but a party's state must be restored before that.
        for optimizer in self.optimizers:
            if not optimizer.built:
                optimizer.build(self.model.trainable_variables)

        self._initial_state = self.read_state()

    def _select(self, *roles: TensorRole) -> dict[str, Any]:
        """Return the variables that have any of these roles, by name."""
        return {entry.spec.name: entry.variable for entry in self.entries if entry.spec.role in roles}

    def _checksum_fixed(self) -> dict[str, int]:
        return {name: crc32(read_value(variable).tobytes()) for name, variable in self._fixed.items()}

    def read_params(self) -> Params:
        """Return the trainable variables and the statistics.

        Raises:
            ConfigError: a frozen or constant variable has changed.
        """
        for name, checksum in self._checksum_fixed().items():
            if checksum != self._checksums[name]:
                raise ConfigError(
                    f"training changes the frozen variable {name!r}; set roles = {{{name!r}: 'statistic'}}"
                )

        return encode_tensors(self.layout, {name: read_value(self._variables[name]) for name in self.layout.names})

    def read_weights(self) -> dict[str, Array]:
        """Return all weights. The counters among them have their initial values, since each party has its own."""
        weight_ids = {id(variable) for variable in self.model.weights}
        weights = {}
        for entry in self.entries:
            name = entry.spec.name
            if entry.spec.role != "counter":
                weights[name] = read_value(entry.variable)
            elif id(entry.variable) in weight_ids:
                weights[name] = self._initial_state[f"counter/{name}"]
        return weights

    def find_variables(self, group: LayerGroup) -> list[Any] | None:
        """Return the variables of a layer group; None if the model has no graph."""
        return find_variables(self.model, self.entries, group)

    def get_loss(self) -> Any:
        """Return the compiled loss, as a function or a ``keras.Loss`` if it was given by name."""
        loss = self.model.loss
        return keras.losses.get(loss) if isinstance(loss, str) else loss

    def load(self, params: Params) -> None:
        """Assign the exchanged variables.

        Raises:
            ConfigError: the parameters belong to another model, or were trained with other frozen values.
        """
        if replace(params.layout, frozen=self.layout.frozen) != self.layout:
            raise ConfigError(f"the parameters do not match the Keras model {self.model.name}")
        if not is_same_frozen(self.layout.frozen, params.layout.frozen):
            raise ConfigError(
                f"frozen parameter mismatch: the local values of {self.model.name} differ from those that these"
                " parameters were trained with; load the same weights, on the same Keras backend, at every party"
            )

        for name, value in decode_tensors(params).items():
            self._variables[name].assign(value.copy())  # a backend may alias the array, and then write to it

    def _list_state(self) -> dict[str, Any]:
        """Return the variables that make up a party's state, by their keys in a saved one."""
        state = {f"counter/{name}": variable for name, variable in self._select("counter").items()}
        for number, optimizer in enumerate(self.optimizers):
            state |= {f"optimizer/{number}/{index}": variable for index, variable in enumerate(optimizer.variables)}
        return state

    def read_state(self) -> dict[str, Array]:
        """Return what a party keeps between rounds: counters, random states and the optimizers' variables."""
        return {name: read_value(variable) for name, variable in self._list_state().items()}

    def load_state(self, saved: Mapping[str, Array], seed: int) -> None:
        """Assign a party's saved state, and reset the rest; a generator without a fixed seed gets one from ``seed``."""
        values = dict(self._initial_state)
        rng = Key.root(seed).generator()
        has_own_generators = saved.keys() >= set(self._unseeded)
        if not has_own_generators:
            for name in self._unseeded:
                values[name] = np.array([rng.integers(2**31), 0], values[name].dtype)  # a seed, and a counter

        values |= saved
        for name, variable in self._list_state().items():
            variable.assign(values[name].copy())

    @cached_property
    def _unseeded(self) -> list[str]:
        """The random states that the factory does not fix. Parties must not share them, or their dropout masks."""
        names = [name for name, variable in self._select("counter").items() if variable.name == "seed_generator_state"]
        if not names:
            return []

        # A state is not fixed if it differs in a model that is built with another seed.
        unseeded = []
        for entry in list_variables(build_model(self._factory, self._seed + 1)):
            key = f"counter/{entry.spec.name}"
            if entry.spec.name in names and not np.array_equal(read_value(entry.variable), self._initial_state[key]):
                unseeded.append(key)
        return unseeded

    def add_terms(self, params: Params, start: Params, work: LocalWork) -> None:
        """Add an algorithm's proximal and linear terms as regularizers, and hold tensors still with constraints.

        The proximal term pulls towards ``params``. A tensor that ``work`` does not train keeps its value in ``start``.
        The model is then specific to this training, and must not have been traced before.
        """
        make_frozen_mask(self.layout, work.trainable)  # raises for an unknown name
        linear = {} if work.gradient_correction is None else self.layout.views(work.gradient_correction)
        for name, variable in self._select("trainable").items():
            if work.trainable is not None and name not in work.trainable:
                variable.constraint = _make_constant_constraint(start[name])
            elif work.proximal or linear:
                variable.regularizer = _make_penalty(
                    variable.regularizer, params[name], work.proximal, linear.get(name)
                )


def _make_constant_constraint(kept: Array) -> Callable[[Any], Any]:
    """Return a constraint that resets a variable to ``kept`` after each step."""
    return lambda value: keras.ops.cast(kept.copy(), value.dtype)


def _make_penalty(regularizer: Any, anchor: Array, proximal: float, linear: Array | None) -> Callable[[Any], Any]:
    """Return a variable's regularizer plus ``proximal / 2 * |w - anchor|^2 + <linear, w - anchor>``."""

    def penalize(value: Any) -> Any:
        offset = keras.ops.subtract(value, anchor.copy())
        coefficient = 0.5 * proximal * offset
        if linear is not None:
            coefficient = keras.ops.add(coefficient, linear.astype(anchor.dtype))
        penalty = keras.ops.sum(coefficient * offset)
        own_penalty = 0.0 if regularizer is None else regularizer(value)
        return penalty + own_penalty

    return penalize
