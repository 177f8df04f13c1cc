"""The training and inference graphs of a ``Torch`` learner's model and loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast, final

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
from hansa.fleet.device_graphs.builder import GraphBuilder, Outputs, SharedInputs, list_inputs
from hansa.fleet.device_graphs.check import check_graphs
from hansa.fleet.device_graphs.prefix import make_identity_prefix
from hansa.fleet.device_graphs.pytorch.dispatch import avoid_fused_kernels
from hansa.fleet.device_graphs.pytorch.encoder import (
    INPUT,
    TRIAL_ROWS,
    Encoder,
    Point,
    export_encoder,
    find_encoder,
    skip_encoder,
)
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

_MODEL_ERRORS = (RuntimeError, ValueError, IndexError, TypeError)


class _Subject(NamedTuple):
    """A model with a batch of synthetic examples, and what its prefix computes."""

    config: TrainConfig
    cached: CachedModule
    interface: GraphInterface
    x: Tensor
    y: Tensor
    is_scaled: bool
    encoder: Encoder | None = None


def export_torch(
    learner: Torch, params: Params, example: Examples, *, prefix: bool, is_scaled: bool, warn: Callable[[str], object]
) -> GraphFiles:
    """Return the checked graphs of a PyTorch model. With ``is_scaled``, they read its input only through the prefix.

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
            subject = _Subject(config, cached, interface, x, y, is_scaled)

            try:
                if prefix and (encoder := find_encoder(cached, _draw_trial_inputs(reference))):
                    return _export(subject._replace(encoder=encoder), reference, params, SharedInputs())
            except (ConfigError, *_MODEL_ERRORS) as error:
                warn(f"the frozen layers cannot be split off, so devices run them in every step of training: {error}")
                cached.load(start)

            return _export(subject, reference, params, SharedInputs() if prefix else None)
    except ConfigError:
        raise
    except MissingInternalError as error:
        raise ConfigError(f"the model cannot be exported for devices: {error}") from error
    except _MODEL_ERRORS as error:
        cause = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"the export for devices ran the model and the loss on synthetic examples, and they failed ({cause}); check that"
            f" they train on a batch of any size up to {learner.batch_size}"
        ) from error
    finally:
        cached.load(start)  # the learner goes on using this module


def _export(subject: _Subject, reference: Reference, params: Params, shared: SharedInputs | None) -> GraphFiles:
    size = subject.cached.trained_size
    graph = GraphBuilder(shared)
    outputs, noise_size = _Trace(subject, graph, subject.interface.rows).add_training()
    interface = msgspec.structs.replace(subject.interface, noise_size=noise_size)
    training = graph.serialize(list_inputs(interface, size, training=True), outputs)

    graph, outputs = _trace_inference(subject, shared)
    files = GraphFiles(training, graph.serialize(list_inputs(interface, size, training=False), outputs), interface)
    reference.check_independence(interface)

    if shared is not None:
        files = files._replace(frozen=shared.serialize_frozen())
        if subject.encoder is not None:
            points = cast("list[Point]", list(shared.encoded))
            files = files._replace(prefix=export_encoder(subject.cached, points, _draw_trial_inputs(reference)))
        elif subject.is_scaled:
            files = files._replace(prefix=make_identity_prefix(interface.x))

    check_graphs(files, params, partial(reference.run_trial, interface))
    return files


def _draw_trial_inputs(reference: Reference) -> Tensor:
    x, _ = reference.convert(reference.draw(TRIAL_ROWS, Key.root(0).generator()))
    return x


def _trace_inference(subject: _Subject, shared: SharedInputs | None) -> tuple[GraphBuilder, Outputs]:
    rows = subject.interface.rows
    if shared is not None:
        with suppress(ConfigError, *_MODEL_ERRORS):  # the model or the loss may need several examples
            graph = GraphBuilder(shared)
            return graph, graph.branch_on_single_example(
                rows, lambda count: _Trace(subject, graph, count).add_inference()
            )

    graph = GraphBuilder(shared)
    return graph, _Trace(subject, graph, rows).add_inference()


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
    """One run of the model on the first ``rows`` examples of a batch, which is added to ``graph``."""

    def __init__(self, subject: _Subject, graph: GraphBuilder, rows: int) -> None:
        self._config = subject.config
        self._cached = subject.cached
        self._encoder = subject.encoder
        self._interface = msgspec.structs.replace(subject.interface, rows=rows)

        self._graph = graph
        self._locations = Locations()
        self._tracer = Tracer(graph, self._locations)

        x, y = subject.x[:rows], subject.y[:rows]
        x_value, y_value, weight = (graph.take_rows(name, rows, subject.interface) for name in ("x", "y", "weight"))
        if subject.is_scaled:
            x_value = graph.cast(graph.take_encoded(INPUT, x.shape), subject.interface.x.dtype)
        self._x = self._tracer.bind(x, x_value)
        self._y = self._tracer.bind(y, graph.reshape(y_value, y.shape))
        self._weight = self._tracer.bind(torch.ones(rows), weight)

    def add_training(self) -> tuple[Outputs, int]:
        """Return the outputs of the training graph, and the amount of noise that it takes."""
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

        return self._read({"loss": loss, "gradient": gradient}), noise.size

    def add_inference(self) -> Outputs:
        """Return the outputs of the inference graph."""
        loss = self._config.loss
        with self._record(training=False):
            batch = self._run_model()
            (value,) = trace_loss(self._tracer, loss, batch, self._interface.rows, training=False)

        outputs = {"output": batch.output, "loss": value}
        if self._interface.is_classifier:
            kind = loss.outputs(batch.output, batch.target)  # it may call the loss, which must not be traced
            with self._tracer.record():
                outputs["accuracy"] = compute_accuracy(loss, kind, batch)

        return self._read(outputs)

    def _run_model(self) -> PaddedBatch:
        module = self._cached.module
        with skip_encoder(self._encoder, module, self._tracer, len(self._x)) if self._encoder else nullcontext():
            output = module(self._x).to(self._cached.loss_dtype)
        if output.shape[:1] != (self._interface.rows,):
            raise ConfigError(
                f"devices cannot run this model: it returns the shape {tuple(output.shape)} for a batch of"
                f" {self._interface.rows} examples; return one row per example, and give squeeze() an axis"
            )
        return PaddedBatch(output, self._y, self._weight)

    def _take_noise(self, start: int, stop: int) -> Tensor:
        return self._tracer.bind(torch.zeros(stop - start), self._graph.slice("noise", [start], [stop]))

    def _read(self, outputs: dict[str, Tensor]) -> Outputs:
        return {name: (self._tracer.read(tensor), tuple(tensor.shape)) for name, tensor in outputs.items()}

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
