"""The Keras learner: ``Keras`` trains a compiled model with its own ``fit``.

Importing keras fixes its backend, so this module defers that until the user's own module has had the chance to choose.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, ClassVar, Final, final

import numpy as np

from hansa.config import registry, validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import BASIC_FEATURES, PARTIAL_TRAINING, Capabilities, Feature, LearnerFacts
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, check_roles, has_local_tensors
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError, MissingExtra
from hansa.learners.keras.state import SEED_BYTES, read_state, write_state
from hansa.learners.training.minibatches import join_batches

if TYPE_CHECKING:
    from hansa.learners.keras.model import LocalModel

_EPOCHS: Final = "epochs"
"""The key of the number of finished epochs in a party's state."""

_BATCHES_PER_PREDICTION: Final = 16
"""Keras keeps a list of the batches of a call, which fragments the heap; see ``join_batches``."""


@final
@dataclass(frozen=True, kw_only=True)
@applies_scaling
class Keras:
    """Train a Keras 3 model with its own ``fit``: its compiled optimizer, loss and metrics, on any backend.

    *Guarantees*: with one party and ``shuffle=False``, ``r`` rounds equal ``fit(epochs=r * epochs)`` within 1e-5. Each
    party keeps its optimizer state, random states and epoch count between rounds and through a crash. On the torch
    backend, Keras draws unseeded dropout masks from torch's global generator, so they match only in distribution.

    Variables of frozen layers are never sent. Each party builds them, and raises a ``ConfigError`` if its values differ.
    The moving statistics of ``BatchNormalization`` and the non-trainable weights of custom layers are averaged.

    Args:
        model: a function without arguments that returns a built and compiled model, or its ``"package.module:name"``.
        batch_size: examples per step, for data that is not already batched.
        epochs: local epochs.
        shuffle: as in ``fit``.
        class_weight: as in ``fit``: one weight per class, in class order.
        callbacks: a function without arguments that returns a list of callbacks, or its name; called in each round.
        keep_optimizer: whether the optimizer's state persists between rounds; otherwise each round starts a new one.
        roles: overrides tensor roles by name or glob pattern, such as ``{"head.*": "local"}``.

    Raises:
        ConfigError: a setting is invalid, or the model is not built and compiled.
    """

    model: str | Callable[[], Any]
    batch_size: int = 32
    epochs: int = 1
    shuffle: bool = True
    class_weight: tuple[float, ...] = ()
    callbacks: str | Callable[[], Sequence[Any]] | None = None
    keep_optimizer: bool = True
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    uses_site: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self, "batch_size", "epochs", "shuffle", "class_weight", "keep_optimizer")
        validation.count("Keras.batch_size", self.batch_size)
        validation.count("Keras.epochs", self.epochs)
        check_roles("Keras.roles", self.roles)
        _check_factory("model", self.model)
        if self.callbacks:
            _check_factory("callbacks", self.callbacks)

    def close(self) -> None:
        """Do nothing: the cached model holds no state of a run."""

    def check_weights(self) -> None:
        """Reject class weights, which Keras cannot combine with sample weights."""
        if self.class_weight:
            raise ConfigError("Keras cannot combine class_weight with sample weights; multiply them into the weights")

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return Capabilities(
            features=BASIC_FEATURES
            | PARTIAL_TRAINING
            | {Feature.BATCH_SIZE, Feature.TRAINING_LOSS, Feature.RETURNS_MODEL},
            settings=read_settings(self, "batch_size", "epochs", "shuffle", "keep_optimizer"),
            data_options=("weight", "missing", "event"),
            emulated={Feature.LOGIT_OFFSETS},
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            reads="examples", batch_size=self.batch_size, epochs=self.epochs, keep_optimizer=self.keep_optimizer
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the factory's values, with random ones from ``rng``."""
        return self._build(_draw_seed(rng)).read_params()

    def to_native(self, params: Params) -> Any:
        """Return a new compiled model with these parameters."""
        return self._load(params, fresh=True).model

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return all weights of the model with these parameters, including the frozen ones."""
        return self._load(params).read_weights()

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the model's variables with their roles."""
        return [entry.spec for entry in self._load(params).entries]

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group, from the layers' types and the graph of a functional model.

        Raises:
            ConfigError: the group needs the graph, and the model is subclassed.
        """
        local = self._load(params)
        variables = local.find_variables(group)
        if variables is None:
            setting = "the protocol's head" if group == "head" else "soteria's layer"
            raise ConfigError(
                f"the Keras model {local.model.name} is subclassed, so it has no graph; set {setting} to names from"
                f" {', '.join(params.layout.names)}"
            )

        ids = set(map(id, variables))
        names = frozenset(entry.spec.name for entry in local.entries if id(entry.variable) in ids)
        return names.intersection(params.layout.names)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party; a party without examples returns a zero update of weight 0."""
        start = params if work.initial_params is None else params.replaced(work.initial_params)
        length = work.epochs if work.steps is None else work.steps
        if not len(data) or length == 0:
            unchanged = start.flat if work.returns_model else np.zeros_like(start.flat)
            return Update(Tensor(unchanged), float(len(data)), {"loss": 0.0, "steps": 0.0})

        seed = _draw_seed(rng)

        # The algorithm's terms become part of the model, so they need one that is not cached.
        has_terms = bool(work.proximal) or work.gradient_correction is not None or work.trainable is not None
        local = self._load(start, fresh=has_terms)

        # Training can be stopped only between two executions of the traced function, so each must take a single step.
        if work.steps is not None and local.model.steps_per_execution > 1:
            local = self._load(start, fresh=True)
            local.model.steps_per_execution = 1

        # These import keras, which must wait until the user's factory has been imported by _load.
        from hansa.learners.keras.model import reseed_on_start, seeded
        from hansa.learners.keras.training import Feed, run_fit

        if has_terms:
            local.add_terms(params, start, work)

        first_epoch = _restore_party_state(local, data, work, seed)

        feed = Feed(data, None if work.full_batch else work.batch_size or self.batch_size, self.shuffle)
        if work.full_batch and isinstance(data, LocalData):
            raise ConfigError("the algorithm needs full batches, but the data is read lazily; use arrays, or FedAvg")
        if work.batch_size is not None and feed.is_batched:
            raise ConfigError("the algorithm sets the batch size, but the party's data comes in batches; use arrays")

        callbacks = [] if self.callbacks is None else list(_resolve("callbacks", self.callbacks)())
        callbacks.append(reseed_on_start(seed))

        options = {"class_weight": dict(enumerate(self.class_weight)) or None}

        # An epoch has at least one step, so a limit on the steps also bounds the epochs.
        max_epochs = length or self.epochs
        epochs = range(first_epoch, first_epoch + max_epochs)
        with _discarding_on_error(), seeded(seed):
            progress = run_fit(local.model, feed, work, epochs, callbacks, options)
            trained = local.read_params().flat
            delta = trained if work.returns_model else trained - start.flat

        self._save_party_state(local, data, work, finished_epochs=first_epoch + len(progress.losses))

        scalars = {"loss": float(np.mean(progress.losses)), "steps": float(progress.steps)}
        return Update(Tensor(delta), float(feed.examples), scalars)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return what the model's ``evaluate`` returns: ``loss`` and the compiled metrics that are scalars."""
        if not len(data):
            raise DataError("Keras has no examples to evaluate on; exclude parties with an empty test set")

        local = self._load(params)
        from hansa.learners.keras.model import seeded
        from hansa.learners.keras.training import Feed, run_evaluate

        feed = Feed(data, self.batch_size, shuffle=False)
        local.load_state({}, 0)
        with _discarding_on_error(), seeded(0):
            logs = run_evaluate(local.model, feed)

        metrics = {name: float(value) for name, value in logs.items() if np.ndim(value) == 0}
        if isinstance(data, LocalData):
            metrics["examples"] = float(feed.examples)
        return metrics

    def predict(self, params: Params, x: Array) -> Array:
        """Return the model's outputs for features ``x``: shape (n, ...)."""
        predict = partial(self._load(params).model.predict, batch_size=self.batch_size, verbose=0)
        size = _BATCHES_PER_PREDICTION * self.batch_size
        first = predict(x[:size])
        if not isinstance(first, np.ndarray):  # the model has several outputs
            return np.asarray(predict(x))

        others = (predict(x[start : start + size]) for start in range(size, len(x), size))
        return join_batches(chain([first], others), len(x))

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale on which the compiled loss reads the outputs."""
        loss = self._load(params).get_loss()
        name = getattr(loss, "__name__", type(loss).__name__).lower()
        if "crossentropy" in name:
            return "logits" if getattr(loss, "from_logits", False) else "probabilities"
        return "scores" if "hinge" in name else "numbers"

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the statistics that a call in training mode changes, from synthetic inputs; all, without a shape."""
        local = self._load(params)
        inputs: Any = getattr(local.model, "inputs", None) or ()
        shape = example.shape
        if not shape and len(inputs) == 1:
            shape = inputs[0].shape[1:]
        if not shape or not all(shape):
            return params.layout.buffers

        local.model(Key.root(0).generator().random((4, *shape), np.float32), training=True)
        after = local.read_params()
        return frozenset(name for name in params.layout.buffers if not np.array_equal(after[name], params[name]))

    def _save_party_state(self, local: LocalModel, data: Examples, work: LocalWork, finished_epochs: int) -> None:
        """Store what the party keeps for its next round: its counters and, if it is kept, the optimizer's state."""
        state = {name: value for name, value in local.read_state().items() if self.keep_optimizer or "counter/" in name}
        state[_EPOCHS] = np.array(finished_epochs)
        write_state(data.site, work.round, state)

    def _build(self, seed: int, sent: tuple[str, ...] | None = None) -> LocalModel:
        """Return a new model. The user's module is imported before keras, so that it can choose the backend."""
        factory = _resolve("model", self.model)
        try:
            from hansa.learners.keras.model import LocalModel
        except ModuleNotFoundError as error:
            if error.name == "keras":
                raise MissingExtra("Keras", "keras") from error
            raise ConfigError(f"Keras cannot load its backend ({error}); set KERAS_BACKEND to jax or torch") from error

        return LocalModel(factory, self.roles, seed, sent)

    def _load(self, params: Params, *, fresh: bool = False) -> LocalModel:
        """Return a model with these parameters; the cached one where possible, since tracing a step takes seconds."""
        # The layout records the seed from which the frozen variables were built.
        seed = int.from_bytes(params.layout.frozen[:SEED_BYTES], "little")
        sent = params.layout.names
        local = self._build(seed, sent) if fresh else _get_cached(self, seed, sent, os.getpid(), threading.get_ident())
        local.load(params)
        return local


def _restore_party_state(local: LocalModel, data: Examples, work: LocalWork, seed: int) -> int:
    """Load the party's state from its last round into the shared model, and return its number of finished epochs."""
    saved = read_state(data.site, work.round)
    finished_epochs = int(saved.pop(_EPOCHS, 0))
    local.load_state(saved, seed)
    return finished_epochs


@lru_cache(maxsize=2)
def _get_cached(learner: Keras, seed: int, sent: tuple[str, ...], process: int, thread: int) -> LocalModel:
    """Build a model. ``process`` and ``thread`` only key the cache, so that no two of them share a model."""
    return learner._build(seed, sent)


@contextmanager
def _discarding_on_error() -> Iterator[None]:
    """Drop the cached models if the block raises: an interrupted ``fit`` leaves their variables without values."""
    try:
        yield
    except BaseException:
        _get_cached.cache_clear()
        raise


def _check_factory(setting: str, value: object) -> None:
    """Check that a setting holds a function or its name. A Keras model is callable too, but is no such function."""
    is_model = hasattr(value, "trainable_variables")
    if is_model or not (isinstance(value, str) or callable(value)):
        raise ConfigError(f"Keras.{setting} must be a function that builds it, not a {type(value).__name__}")


def _draw_seed(rng: Key) -> int:
    """Return a seed below 2**31."""
    return int.from_bytes(rng.child("keras").digest[:4], "little") >> 1


def _resolve(setting: str, function: str | Callable[[], Any]) -> Callable[[], Any]:
    """Return the function that a setting holds or names."""
    if not isinstance(function, str):
        return function

    try:
        resolved: Callable[[], Any] = getattr(registry.module_of(function), function.partition(":")[2])
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f"Keras.{setting} {function!r} cannot be imported ({error}); write 'package.module:name', put its file"
            " beside the plan or install it, and set KERAS_BACKEND"
        ) from error

    return resolved
