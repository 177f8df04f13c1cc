"""The graphs of the NumPy learners ``Linear``, ``Softmax`` and ``MLP``.

They follow :mod:`hansa.learners.numpy.network`. As there, the L2 penalty is part of the gradient but not of the loss.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.device.graph_files import GraphFiles
from hansa.device.task import ExampleTensor, GraphInterface
from hansa.errors import ConfigError
from hansa.fleet.device_graphs.builder import GraphBuilder, Outputs, Shape, SharedInputs, list_inputs
from hansa.fleet.device_graphs.check import Trial, check_graphs
from hansa.fleet.device_graphs.prefix import make_identity_prefix
from hansa.learners.numpy import MLP, Linear, Softmax
from hansa.learners.numpy.network import Network


class _Loss(NamedTuple):
    """The names of a batch's loss, and of its gradient with respect to the network's output."""

    value: str
    output_gradient: str


def export_dense(
    learner: Linear | Softmax | MLP, params: Params, example: Examples, *, prefix: bool, is_scaled: bool
) -> GraphFiles:
    """Return the checked graphs of a dense network. With ``is_scaled``, they read its input only through the prefix.

    Raises:
        ConfigError: its class weights are ``"balanced"``, or the examples do not fit it.
    """
    network = learner.network(params)
    if network.class_weights == "balanced":
        raise ConfigError(
            f"{type(learner).__name__}.class_weights 'balanced' needs the label counts of a device's whole data, but its"
            " graph sees one batch; give one weight per class"
        )

    interface = _describe_interface(learner, network, example)

    def add_passes(graph: GraphBuilder, rows: int, training: bool = False) -> Outputs:
        tensors = _split_parameters(graph, params)
        weights = tensors[0::2]
        biases = tensors[1::2]
        x, y, weight = (graph.take_rows(name, rows, interface) for name in ("x", "y", "weight"))
        if is_scaled:
            x = graph.take_encoded("x", (rows, network.widths[0]))

        *layer_inputs, output = _add_forward_pass(
            graph, network, weights, biases, graph.reshape(x, (rows, network.widths[0]))
        )
        shares = graph.add("Div", weight, graph.sum(weight))
        add_loss = _add_squared_error if network.loss == "mse" else _add_cross_entropy
        loss = add_loss(graph, network, output, y, shares, rows)
        if training:
            gradient = _add_backward_pass(graph, network, weights, layer_inputs, loss.output_gradient)
            return {"loss": (loss.value, ()), "gradient": (gradient, (params.size,))}

        outputs: dict[str, tuple[str, Shape]] = {
            "output": (output, (rows, network.widths[-1])),
            "loss": (loss.value, ()),
        }
        if interface.is_classifier:
            outputs["accuracy"] = (_add_accuracy(graph, output, y, shares, rows), ())
        return outputs

    shared = SharedInputs() if prefix else None
    graph = GraphBuilder(shared)
    outputs = add_passes(graph, interface.rows, training=True)
    training = graph.serialize(list_inputs(interface, params.size, training=True), outputs)

    if prefix:
        graph = GraphBuilder(shared)
        outputs = graph.branch_on_single_example(interface.rows, partial(add_passes, graph))
    else:
        outputs = add_passes(graph, interface.rows)

    files = GraphFiles(
        training=training,
        inference=graph.serialize(list_inputs(interface, params.size, training=False), outputs),
        interface=interface,
        prefix=make_identity_prefix(interface.x) if is_scaled else b"",
        frozen=shared.serialize_frozen() if shared else b"",
    )
    check_graphs(files, params, partial(_run_trial, replace(learner, metrics=None), interface))
    return files


def _describe_interface(learner: Linear | Softmax | MLP, network: Network, example: Examples) -> GraphInterface:
    has_classes = network.loss == "cross_entropy"
    target_shape = example.base[1].shape[1:]
    n_targets = 1 if has_classes else network.widths[-1]
    if math.prod(example.shape) != network.widths[0] or math.prod(target_shape) != n_targets:
        raise ConfigError(
            f"the model takes {network.widths[0]} features and {n_targets} targets, but an example has the shapes"
            f" {example.shape} and {target_shape}; initialize the model from the same data"
        )

    # As in a simulation, devices report an accuracy only if it is among the learner's metrics.
    metrics = learner._metrics()
    return GraphInterface(
        rows=learner.batch_size,
        x=ExampleTensor("float32", example.shape),
        y=ExampleTensor("int64" if has_classes else "float32", target_shape),
        is_classifier=has_classes and (metrics is None or "accuracy" in metrics),
    )


def _split_parameters(graph: GraphBuilder, params: Params) -> list[str]:
    layout = params.layout
    tensors = []
    for shape, start, stop in zip(layout.shapes, layout.offsets, layout.offsets[1:], strict=False):
        tensors.append(graph.reshape(graph.slice("parameters", [start], [stop]), shape))
    return tensors


def _add_forward_pass(
    graph: GraphBuilder, network: Network, weights: list[str], biases: list[str], x: str
) -> list[str]:
    """Return the input of each layer, and the network's output."""
    activations = [x]
    for index, (weight, bias) in enumerate(zip(weights, biases, strict=True)):
        value = graph.add("Gemm", activations[-1], weight, bias, transB=1)
        if index < len(weights) - 1:
            value = graph.add("Relu" if network.activation == "relu" else "Tanh", value)
        activations.append(value)
    return activations


def _add_squared_error(graph: GraphBuilder, network: Network, output: str, y: str, shares: str, rows: int) -> _Loss:
    """Add the mean squared error. ``shares`` is each row's part in the batch's mean, and 0 for padding."""
    n_outputs = network.widths[-1]
    errors = graph.add("Sub", output, graph.reshape(y, (rows, n_outputs)))
    factors = graph.add("Div", graph.reshape(shares, (rows, 1)), graph.constant(n_outputs))
    weighted_errors = graph.add("Mul", errors, factors)

    loss = graph.sum(graph.add("Mul", weighted_errors, errors))
    return _Loss(loss, graph.add("Mul", weighted_errors, graph.constant(2.0)))


def _add_cross_entropy(graph: GraphBuilder, network: Network, output: str, y: str, shares: str, rows: int) -> _Loss:
    """Add the cross-entropy, whose gradient is softmax(output) - one_hot(label)."""
    n_classes = network.widths[-1]
    labels = graph.reject_negative(graph.reshape(y, (rows, 1)), n_classes)
    factors = graph.reshape(shares, (rows, 1))
    if network.class_weights is not None:
        factors = graph.add("Mul", factors, graph.add("Gather", graph.constant(network.class_weights), labels))

    log_probabilities = graph.add("LogSoftmax", output, axis=1)
    log_likelihoods = graph.add("GatherElements", log_probabilities, labels, axis=1)
    loss = graph.add("Neg", graph.sum(graph.add("Mul", log_likelihoods, factors)))

    one_hot = graph.cast(graph.add("Equal", labels, graph.integers(range(n_classes))), "float32")
    residuals = graph.add("Sub", graph.add("Exp", log_probabilities), one_hot)
    return _Loss(loss, graph.add("Mul", residuals, factors))


def _add_backward_pass(
    graph: GraphBuilder, network: Network, weights: list[str], layer_inputs: list[str], output_gradient: str
) -> str:
    """Return the flat gradient with respect to the parameters."""
    parts: list[str] = []
    for weight, layer_input in zip(weights[::-1], layer_inputs[::-1], strict=True):
        weight_gradient = graph.add("Gemm", output_gradient, layer_input, transA=1)
        if network.l2:
            weight_gradient = graph.add("Add", weight_gradient, graph.add("Mul", weight, graph.constant(network.l2)))
        parts = [graph.reshape(weight_gradient, (-1,)), graph.sum(output_gradient, [0]), *parts]

        # No output needs these nodes for the first layer, so the builder drops them there.
        if network.activation == "relu":
            slope = graph.cast(graph.add("Greater", layer_input, graph.constant(0.0)), "float32")
        else:
            slope = graph.add("Sub", graph.constant(1.0), graph.add("Mul", layer_input, layer_input))
        output_gradient = graph.add("Mul", graph.add("MatMul", output_gradient, weight), slope)

    return graph.add("Concat", *parts, axis=0)


def _add_accuracy(graph: GraphBuilder, output: str, y: str, shares: str, rows: int) -> str:
    predictions = graph.add("ArgMax", output, axis=1, keepdims=0)
    is_correct = graph.add("Equal", predictions, graph.reshape(y, (rows,)))
    return graph.sum(graph.add("Mul", graph.cast(is_correct, "float32"), shares))


def _run_trial(
    learner: Linear | Softmax | MLP, interface: GraphInterface, params: Params, count: int, rng: np.random.Generator
) -> Trial:
    x = rng.standard_normal((count, *interface.x.shape), np.float32)
    target_shape = (count, *interface.y.shape)
    if interface.y.dtype == "int64":
        data = Examples(x, rng.integers(learner.network(params).widths[-1], size=target_shape))
    else:
        data = Examples(x, rng.standard_normal(target_shape, np.float32))

    metrics = learner.evaluate(params, data)
    training = {"loss": metrics["loss"], "gradient": learner.gradient(params, data)}
    inference = {"output": learner.predict(params, x), **metrics}
    return Trial(x, data.y, np.zeros(0, np.float32), training, inference)
