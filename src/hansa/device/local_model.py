"""A model on a device: prediction, evaluation and training through its ONNX graphs."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from hashlib import sha256
from typing import Final, Literal, final

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from hansa.config import validation
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.device.examples import convert_examples, convert_inputs
from hansa.device.failures import ComputationFailed
from hansa.device.graph_files import GraphFiles
from hansa.device.optimizer import Optimizer, iterate_steps
from hansa.device.runtime import Graph
from hansa.device.task import GraphInterface, LocalTraining
from hansa.errors import ConfigError, DataError

SHUFFLE_KEY_BYTES: Final = 16
_PREFIX_ROWS: Final = 8
"""The number of examples in one run of the prefix, which bounds the memory of an encoder's activations."""


@final
class ModelGraphs:
    """A model's graphs, which all its rounds share. Each is loaded on first use, since many apps need only some."""

    def __init__(self, files: GraphFiles, threads: int = 1) -> None:
        self.files = files
        self._threads = threads
        self._loaded: dict[str, Graph] = {}
        self._lock = threading.Lock()
        self._last_encoded: tuple[bytes, Array] | None = None

    def load(self, name: Literal["training", "inference", "prefix"]) -> Graph:
        """Return a graph.

        Raises:
            RuntimeUnavailable: onnxruntime cannot load it.
        """
        with self._lock:
            if name not in self._loaded:
                self._loaded[name] = Graph(getattr(self.files, name), self._threads)
            return self._loaded[name]

    def encode(self, x: Array) -> Array:
        """Return the prefix's output for each input. The last result is kept, since a task evaluates and then trains."""
        digest = sha256(x.tobytes()).digest()
        last = self._last_encoded
        if last is not None and last[0] == digest:
            return last[1]

        prefix = self.load("prefix")
        parts: list[Array] = []
        for start in range(0, len(x), _PREFIX_ROWS):
            batch = x[start : start + _PREFIX_ROWS]
            (part,) = prefix.run(["encoded"], {"x": batch})
            if part.ndim != 2 or len(part) != len(batch) or (parts and part.shape[1] != parts[0].shape[1]):
                raise ComputationFailed(f"the prefix's output for {len(batch)} examples has the shape {part.shape}")
            parts.append(part)

        encoded = np.concatenate(parts)
        self._last_encoded = (digest, encoded)
        return encoded


@final
class LocalModel:
    """A model that runs on this device. :meth:`Device.latest_model` returns one. Nothing that it computes is uploaded.

    Its methods raise a ``DataError`` for examples that do not fit :attr:`interface`, and a :class:`ComputationFailed` if the
    graph fails on them.

    Attributes:
        run: the ID of the run that has published it.
        round: the number of that run's rounds that it has been trained for.
        parameters: its trainable parameters, as float32 of shape (size,).
        training: the plan's settings of local training.
    """

    def __init__(self, graphs: ModelGraphs, parameters: Array, training: LocalTraining, run: str, round: int) -> None:
        self.graphs = graphs
        self.parameters = parameters
        self.training = training
        self.run = run
        self.round = round

    def __repr__(self) -> str:
        return f"<LocalModel: {self.parameters.size:,} parameters after round {self.round} of {self.run}>"

    @property
    def interface(self) -> GraphInterface:
        """The types and shapes of the model's examples, and the names of its features and classes."""
        return self.graphs.files.interface

    def predict(self, x: npt.ArrayLike) -> Array:
        """Return the model's output for each input, such as a classifier's logits."""
        examples = _require_some(convert_inputs(x, self.interface))
        outputs = [output[:count] for count, (output,) in self._infer(["output"], examples)]
        return np.concatenate(outputs)

    def evaluate(self, x: npt.ArrayLike, y: npt.ArrayLike) -> dict[str, float]:
        """Return the mean ``loss`` on the examples, and a classifier's ``accuracy``."""
        examples = _require_some(convert_examples(x, y, self.interface))
        names = ["loss", "accuracy"] if self.interface.is_classifier else ["loss"]

        metrics = dict.fromkeys(names, 0.0)
        for count, values in self._infer(names, examples):
            for name, value in zip(names, values, strict=True):
                if value.size != 1:
                    raise ComputationFailed(f"the inference graph's {name} has the shape {value.shape}")
                metrics[name] += value.item() * count / len(examples)
        return metrics

    def fine_tune(
        self,
        x: npt.ArrayLike,
        y: npt.ArrayLike,
        *,
        epochs: int | None = None,
        learning_rate: float | None = None,
        shuffle_key: bytes | None = None,
    ) -> LocalModel:
        """Return a copy that is trained on the examples.

        Args:
            x, y: the inputs and their targets.
            epochs, learning_rate: replace the plan's settings.
            shuffle_key: 16 bytes that determine the order of the examples and the dropout; by default random ones.
        """
        training = self.training
        if epochs is not None:
            validation.count("epochs", epochs)
            training = replace(training, epochs=epochs, steps=None)
        if learning_rate is not None:
            validation.positive("learning_rate", learning_rate)
            training = replace(training, learning_rates=(float(learning_rate),))

        if shuffle_key is None:
            shuffle_key = secrets.token_bytes(SHUFFLE_KEY_BYTES)
        if not isinstance(shuffle_key, bytes) or len(shuffle_key) != SHUFFLE_KEY_BYTES:
            raise ConfigError(f"a shuffle key must be {SHUFFLE_KEY_BYTES} bytes, not {shuffle_key!r}")

        examples = _require_some(convert_examples(x, y, self.interface))
        with np.errstate(all="ignore"):  # the result is checked instead
            parameters = self._train(examples, training, Key(shuffle_key))
        if not np.isfinite(parameters).all():
            remedy = (
                "check that the examples have no NaN and are scaled like the plan's data, or lower the learning rate"
            )
            raise ComputationFailed(f"the trained parameters are not finite; {remedy}")

        return LocalModel(self.graphs, parameters, self.training, self.run, self.round)

    def _train(self, examples: Examples, training: LocalTraining, key: Key) -> Array:
        graph = self.graphs.load("training")
        parameters = self.parameters.copy()
        optimizer = Optimizer(parameters, training)
        dropout_rng = key.child("dropout").generator()
        columns = self._list_columns(examples)

        for indices, learning_rate in iterate_steps(training, len(examples), self.interface.rows, key):
            inputs = self._make_inputs(parameters, columns, indices)
            if self.interface.noise_size:
                inputs["noise"] = dropout_rng.random(self.interface.noise_size, np.float32)

            (gradient,) = graph.run(["gradient"], inputs)
            if gradient.shape != parameters.shape or gradient.dtype != parameters.dtype:
                raise ComputationFailed(f"the training graph's gradient is {gradient.dtype} of shape {gradient.shape}")
            optimizer.step(gradient, learning_rate)

        return parameters

    def _infer(self, outputs: list[str], examples: Examples) -> Iterator[tuple[int, list[Array]]]:
        """Yield the number of examples in each batch, with the inference graph's outputs for it."""
        graph = self.graphs.load("inference")
        rows = self.interface.rows
        columns = self._list_columns(examples)

        for start in range(0, len(examples), rows):
            indices = np.arange(start, min(start + rows, len(examples)))
            yield len(indices), graph.run(outputs, self._make_inputs(self.parameters, columns, indices))

    def _list_columns(self, examples: Examples) -> dict[str, Array]:
        """Return the graphs' inputs that have a row per example."""
        columns = {"x": examples.x, "y": examples.y}
        if self.graphs.files.prefix:
            columns["encoded"] = self.graphs.encode(examples.x)
        return columns

    def _make_inputs(self, parameters: Array, columns: dict[str, Array], indices: Array) -> dict[str, Array]:
        """Return a batch. The graphs take a fixed number of rows, so a short batch repeats its first with the weight 0."""
        padded = np.full(self.interface.rows, indices[0])
        padded[: len(indices)] = indices

        weight = np.zeros(self.interface.rows, np.float32)
        weight[: len(indices)] = 1

        frozen = self.graphs.files.frozen
        batch = {name: column[padded] for name, column in columns.items()}
        return {
            **batch,
            "parameters": parameters,
            "weight": weight,
            "frozen": np.frombuffer(frozen, "<f4", len(frozen) // 4),
        }


def _require_some(examples: Examples) -> Examples:
    if not len(examples):
        raise DataError("x is empty; give at least one example")
    return examples
