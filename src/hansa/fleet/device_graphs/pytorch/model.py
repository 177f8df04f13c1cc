"""The training and inference graphs of a ``Torch`` learner's model and loss."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import final

import msgspec
import torch
from torch import Tensor

from hansa.client.torch_internals import MissingInternalError
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.device.graph_files import GraphFiles
from hansa.device.task import GraphInterface
from hansa.errors import ConfigError
from hansa.fleet.device_graphs.builder import GraphBuilder, TensorType, list_inputs
from hansa.fleet.device_graphs.check import check_graphs
from hansa.fleet.device_graphs.pytorch.dispatch import avoid_fused_kernels
from hansa.fleet.device_graphs.pytorch.locations import Locations
from hansa.fleet.device_graphs.pytorch.losses import PaddedBatch, compute_accuracy, trace_loss
from hansa.fleet.device_graphs.pytorch.noise import NoiseFeeder
from hansa.fleet.device_graphs.pytorch.reference import Reference
from hansa.fleet.device_graphs.pytorch.tracer import Tracer
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training import global_rng


def export_torch(learner: Torch, params: Params, example: Examples) -> GraphFiles:
    """Return the checked graphs of a PyTorch model.

    Raises:
        ConfigError: devices cannot train it, or a graph disagrees with the learner.
    """
    if learner.precision != "float32" or params.layout.dtype not in ("float32", "float64"):
        raise ConfigError("devices compute in float32; remove Torch.precision, and convert the model with .float()")
    if learner.device != "cpu":
        learner = replace(learner, device="cpu")

    config, cached = learner._load(params, example.shape)
    start = cached.flat.clone()
    try:
        with forked(cached.device, user_code=True) as seed, torch.enable_grad():
            seed(0)
            _reject_running_statistics(learner, params, example)
            reference = Reference(config, cached, example)
            interface = GraphInterface(
                rows=learner.batch_size * learner.accumulate_grad_batches,
                x=reference.x,
                y=reference.y,
                is_classifier=any(metric.name == "accuracy" for metric in learner.resolved_metrics),
            )
            x, y = reference.convert(reference.draw(interface.rows, Key.root(0).generator()))

            training, interface = _Trace(config, cached, interface, x, y).build_training_graph()
            inference = _Trace(config, cached, interface, x, y).build_inference_graph()
            files = GraphFiles(training, inference, interface)

            reference.check_independence(interface)
            check_graphs(files, params, partial(reference.run_trial, interface))
    except ConfigError:
        raise
    except MissingInternalError as error:
        raise ConfigError(f"the model cannot be exported for devices: {error}") from error
    except (RuntimeError, ValueError, IndexError, TypeError) as error:
        cause = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"the export for devices ran the model and the loss on synthetic examples, and they failed ({cause}); check that"
            f" they train on a batch of any size up to {learner.batch_size}"
        ) from error
    finally:
        cached.load(start)  # the learner goes on using this module

    return files


def _reject_running_statistics(learner: Torch, params: Params, example: Examples) -> None:
    changing = sorted(learner.list_running_statistics(params, example)) if params.layout.buffers else []
    if changing:
        raise _describe_changing_buffers(changing)


def _describe_changing_buffers(names: list[str]) -> ConfigError:
    return ConfigError(
        f"devices cannot run this model: training changes its running statistics {', '.join(map(repr, names[:4]))}, which"
        " devices do not report; replace BatchNorm with GroupNorm or LayerNorm, or freeze it by keeping it in evaluation mode"
    )


@final
class _Trace:
    """One run of the model on the batch ``x``, ``y``, which yields one graph."""

    def __init__(
        self, config: TrainConfig, cached: CachedModule, interface: GraphInterface, x: Tensor, y: Tensor
    ) -> None:
        self._config = config
        self._cached = cached
        self._interface = interface

        self._graph = GraphBuilder()
        self._locations = Locations()
        self._tracer = Tracer(self._graph, self._locations)
        self._x = self._tracer.bind(x, "x")
        self._y = self._tracer.bind(y, self._graph.reshape("y", y.shape))
        self._weight = self._tracer.bind(torch.ones(interface.rows), "weight")

    def build_training_graph(self) -> tuple[bytes, GraphInterface]:
        """Return the training graph, and the interface with the amount of noise that it takes."""
        cached = self._cached
        noise = NoiseFeeder(self._take_noise)
        with self._record(training=True):
            with noise:
                batch = self._run_model()

            loss, output_gradient = trace_loss(
                self._tracer, self._config.loss, batch, self._config.batch_size, training=True
            )
            gradients = torch.autograd.grad(batch.output, cached.trained, output_gradient, materialize_grads=True)
            gradient = torch.cat([part.reshape(-1) for part in gradients])

        interface = msgspec.structs.replace(self._interface, noise_size=noise.size)
        inputs = list_inputs(interface, cached.trained_size, training=True)
        return self._serialize(inputs, {"loss": loss, "gradient": gradient}), interface

    def build_inference_graph(self) -> bytes:
        """Return the inference graph."""
        loss = self._config.loss
        with self._record(training=False):
            batch = self._run_model()
            (value,) = trace_loss(self._tracer, loss, batch, self._interface.rows, training=False)

        outputs = {"output": batch.output, "loss": value}
        if self._interface.is_classifier:
            kind = loss.outputs(batch.output, batch.target)  # it may call the loss, which must not be traced
            with self._tracer.record():
                outputs["accuracy"] = compute_accuracy(loss, kind, batch)

        return self._serialize(list_inputs(self._interface, self._cached.trained_size, training=False), outputs)

    def _run_model(self) -> PaddedBatch:
        output = self._cached.module(self._x).to(self._cached.loss_dtype)
        if output.shape[:1] != (self._interface.rows,):
            raise ConfigError(
                f"devices cannot run this model: it returns the shape {tuple(output.shape)} for a batch of"
                f" {self._interface.rows} examples; return one row per example, and give squeeze() an axis"
            )
        return PaddedBatch(output, self._y, self._weight)

    def _take_noise(self, start: int, stop: int) -> Tensor:
        return self._tracer.bind(torch.zeros(stop - start), self._graph.slice("noise", [start], [stop]))

    def _serialize(self, inputs: dict[str, TensorType], outputs: dict[str, Tensor]) -> bytes:
        values = {name: (self._tracer.read(tensor), tuple(tensor.shape)) for name, tensor in outputs.items()}
        return self._graph.serialize(inputs, values)

    @contextmanager
    def _record(self, training: bool) -> Iterator[None]:
        """Trace the context, in which the trainable parameters are parts of the graph's input ``parameters``."""
        cached = self._cached
        cached.set_training(training)
        buffers = dict(cached.module.named_buffers())
        rng_states = global_rng.describe_states()

        views = [parameter.data for parameter in cached.trained]
        for parameter, start in zip(cached.trained, cached.layout.offsets, strict=False):
            part = self._graph.slice("parameters", [start], [start + parameter.numel()])
            parameter.data = self._tracer.bind(parameter, self._graph.reshape(part, parameter.shape), is_writable=False)

        try:
            with avoid_fused_kernels(), self._locations.follow(cached.module), self._tracer.record():
                yield
            replaced = [
                name for name, buffer in cached.module.named_buffers() if buffers.get(name, buffer) is not buffer
            ]
        finally:
            for parameter, view in zip(cached.trained, views, strict=True):
                parameter.data = view
            cached.reset()

        if replaced:
            raise _describe_changing_buffers(replaced)
        if global_rng.describe_states() != rng_states:
            raise ConfigError(
                "devices cannot run this model: it or its loss draws from the generator of NumPy or Python, whose values"
                " would become constants of the graph; draw with torch.rand, and choose with torch.where"
            )
