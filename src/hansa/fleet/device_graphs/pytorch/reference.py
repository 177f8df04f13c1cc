"""Synthetic batches for a PyTorch model, and what the learner computes for them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias, final

import numpy as np
import torch
from torch import Tensor, nn

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.device.task import ExampleTensor, GraphInterface
from hansa.errors import ConfigError
from hansa.fleet.device_graphs.check import Trial, pad_batch
from hansa.fleet.device_graphs.pytorch.dispatch import avoid_fused_kernels
from hansa.fleet.device_graphs.pytorch.losses import compute_step_loss
from hansa.fleet.device_graphs.pytorch.noise import NoiseFeeder
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.evaluation import evaluate_parties, predict_outputs
from hansa.learners.torch.metrics import resolve_metrics
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule, array_of, tensor_of

_Sampler: TypeAlias = Callable[[np.random.Generator, tuple[int, ...]], Array]
"""Draws an array of a shape."""

_UNLABELLED_SHARE: Final = 0.2
_PROBE_ROWS: Final = 8


@final
class Reference:
    """Runs a learner's model on synthetic examples.

    Neither a model nor a loss declares the values that it accepts, so the widest range on which both work is found by trial.

    Args:
        config, cached: the learner's settings, and its module with the parameters loaded.
        example: gives the shapes and dtypes. Its values are never read.

    Attributes:
        x, y: the type of one example's input and target on a device.

    Raises:
        ConfigError: the model or the loss fails on all synthetic examples.
    """

    def __init__(self, config: TrainConfig, cached: CachedModule, example: Examples) -> None:
        self._config = config
        self._cached = cached
        self._start = cached.flat.clone()

        base_x, base_y = example.base
        x = cached.features(np.zeros((2, *example.shape), base_x.dtype))
        y = cached.targets(config.loss, example.shape, np.zeros((2, *base_y.shape[1:]), base_y.dtype))
        self.x = ExampleTensor("float32" if x.is_floating_point() else "int64", example.shape)
        self.y = ExampleTensor("float32" if y.is_floating_point() else "int64", base_y.shape[1:])

        self._sample_x = self._choose("model", self._list_input_samplers(), self._try_inputs)
        self._sample_y = self._choose("loss", self._list_target_samplers(base_y.dtype), self._try_targets)

    def draw(self, count: int, rng: np.random.Generator) -> Examples:
        """Return ``count`` synthetic examples."""
        return Examples(_draw(self._sample_x, self.x, count, rng), _draw(self._sample_y, self.y, count, rng))

    def convert(self, data: Examples) -> tuple[Tensor, Tensor]:
        """Return the tensors that the model and the loss take, which either may change."""
        x = self._cached.features(data.x.copy())
        return x, self._cached.targets(self._config.loss, self.x.shape, data.y.copy())

    def run_trial(self, interface: GraphInterface, params: Params, count: int, rng: np.random.Generator) -> Trial:
        """Return a batch of ``count`` examples with the learner's results.

        The module's attributes are not reset between trials, so a model that counts its calls fails the check.
        """
        cached = self._cached
        cached.flat.copy_(tensor_of(params.flat[: cached.layout.size]))
        data = self.draw(count, rng)
        noise = rng.random(interface.noise_size, np.float32)

        # The layout of the noise depends on the number of rows, so equal dropout masks need the padded batch.
        x = pad_batch(data.x, interface.rows) if interface.noise_size else data.x
        output = self._run_training_pass(x, noise)[:count]
        _, target = self.convert(data)
        loss = compute_step_loss(self._config.loss, output, target, self._config.batch_size)
        gradients = torch.autograd.grad(loss, cached.trained, materialize_grads=True)
        training = {"loss": array_of(loss), "gradient": np.concatenate([array_of(part).ravel() for part in gradients])}

        metrics = resolve_metrics(("accuracy",) if interface.is_classifier else (), self._config.loss)
        copied = Examples(data.x.copy(), data.y.copy())
        (scores,) = evaluate_parties(self._config, cached, self._config.loss, metrics, [copied])
        inference: dict[str, Any] = {"output": predict_outputs(self._config, cached, data.x.copy()), **scores}
        return Trial(data.x, data.y, noise, training, inference)

    def check_independence(self, interface: GraphInterface) -> None:
        """Check that an example's output in training depends neither on earlier batches nor on its batch's other rows.

        Raises:
            ConfigError: it does.
        """
        rng = Key.root(0).generator()
        noise = rng.random(interface.noise_size, np.float32)
        x = self.draw(interface.rows, rng).x
        kept = (interface.rows + 1) // 2

        output = self._run_training_pass(x, noise)[:kept]
        if not _are_close(output, self._run_training_pass(x, noise)[:kept]):
            raise ConfigError(
                f"devices cannot run this model: {name_of(self._cached.module)} keeps state from one batch to the next,"
                " which a graph cannot; remove the attributes that its forward changes"
            )

        padded_output = self._run_training_pass(pad_batch(x[:kept], interface.rows), noise)[:kept]
        if not _are_close(output, padded_output):
            raise ConfigError(
                f"devices cannot run this model: {name_of(self._cached.module)} mixes the examples of a batch, so padding"
                " would change its results; replace BatchNorm with GroupNorm or LayerNorm, and check that recurrent and"
                " attention layers have batch_first=True"
            )

    def _run_training_pass(self, x: Array, noise: Array) -> Tensor:
        cached = self._cached
        cached.set_training(True)
        features = cached.features(x.copy())
        if not len(noise):
            output: Tensor = cached.module(features)
        else:
            with avoid_fused_kernels(), NoiseFeeder(lambda start, stop: tensor_of(noise[start:stop])):
                output = cached.module(features)
        return output.to(cached.loss_dtype)

    def _list_input_samplers(self) -> list[_Sampler]:
        tables = [layer for layer in self._cached.module.modules() if isinstance(layer, nn.Embedding)]
        limits = sorted({2, *(table.num_embeddings for table in tables)}, reverse=True)
        integers: list[_Sampler] = [partial(_sample_integers, limit) for limit in (*limits, 1)]
        return integers if self.x.dtype == "int64" else [_sample_normal, _sample_uniform, *integers]

    def _list_target_samplers(self, dtype: np.dtype[Any]) -> list[_Sampler]:
        loss = self._config.loss
        output_shape = self._cached.output_shape(self.x.shape)
        if loss.kind == "classes" and self.y.dtype == "int64":
            return [partial(_sample_labels, output_shape[0], loss.ignore_index)]
        if loss.kind == "values":
            return [_sample_normal]

        limits = sorted({2, *(length for length in output_shape if length > 2)}, reverse=True)
        integers: list[_Sampler] = [partial(_sample_integers, limit) for limit in limits]
        if loss.kind == "free" and (self.y.dtype == "int64" or dtype.kind != "f"):
            return integers if self.y.dtype == "int64" else [partial(_sample_integers, 2)]
        return [_sample_uniform, *integers]

    def _try_inputs(self, sampler: _Sampler, rng: np.random.Generator) -> bool:
        x = _draw(sampler, self.x, _PROBE_ROWS, rng)
        return not np.isnan(predict_outputs(self._config, self._cached, x)).any()

    def _try_targets(self, sampler: _Sampler, rng: np.random.Generator) -> bool:
        rows = max(self._config.batch_size, 2)
        data = Examples(_draw(self._sample_x, self.x, rows, rng), _draw(sampler, self.y, rows, rng))
        _, target = self.convert(data)
        output = tensor_of(predict_outputs(self._config, self._cached, data.x))
        return not self._config.loss.mean(output, target).isnan().any()

    def _choose(
        self, part: str, samplers: Sequence[_Sampler], works: Callable[[_Sampler, np.random.Generator], bool]
    ) -> _Sampler:
        failure = "its result is NaN"
        for sampler in samplers:
            try:
                if works(sampler, Key.root(0).generator()):
                    return sampler
            except Exception as error:  # the model and the loss are the user's code
                failure = str(error).strip().partition("\n")[0]
            finally:
                self._cached.load(self._start)

        raise ConfigError(
            f"the export for devices checks the {part} on synthetic examples, but it fails on all of them ({failure});"
            " make it accept values from 0 to 1"
        )


def _are_close(left: Tensor, right: Tensor) -> bool:
    return torch.allclose(left, right, rtol=1e-4, atol=1e-5, equal_nan=True)


def _draw(sampler: _Sampler, tensor: ExampleTensor, count: int, rng: np.random.Generator) -> Array:
    return sampler(rng, (count, *tensor.shape)).astype(tensor.dtype)


def _sample_normal(rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    return rng.standard_normal(shape)


def _sample_uniform(rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    return rng.random(shape)


def _sample_integers(limit: int, rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    """Return integers below ``limit``. The second example has the largest, so that a range that is too wide always fails."""
    values = rng.integers(limit, size=shape)
    values[1:2] = limit - 1
    return values


def _sample_labels(classes: int, ignore_index: int, rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    """Return class labels with some unlabelled positions, but none in the first example."""
    labels = rng.integers(classes, size=shape)
    labels[rng.random(shape) < _UNLABELLED_SHARE] = ignore_index
    labels[:1][labels[:1] == ignore_index] = 1 if ignore_index == 0 else 0
    return labels
