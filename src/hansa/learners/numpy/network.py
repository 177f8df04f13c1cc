"""Batched forward and backward passes of a dense network, with one party's flat parameters per matrix row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, NamedTuple, TypeAlias, final

import numpy as np

from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.params import Layout
from hansa.core.tensor import Array, sigmoid
from hansa.learners import survival

Activation: TypeAlias = Literal["relu", "tanh"]
Loss: TypeAlias = Literal["cross_entropy", "mse", "logistic", "survival"]
ClassWeights: TypeAlias = tuple[float, ...] | Literal["balanced"] | None
"""A loss weight per class; ``"balanced"`` weights by inverse local class frequency."""


class Layer(NamedTuple):
    """Views of one dense layer of every party: weights (parties, out, in), biases (parties, out)."""

    weight: Array
    bias: Array


@final
@dataclass(frozen=True, slots=True)
class Network:
    """The architecture and loss of a dense network.

    Args:
        widths: input, hidden and output widths.
        activation: the hidden layers' activation.
        loss: ``cross_entropy``, ``mse`` averaged over the outputs, ``logistic`` summed over the known labels, or ``survival``.
        l2: the coefficient of ``l2 / 2 * ||weights||^2``, which excludes biases.
        class_weights: loss weights by class; None for 1.
        penalties: if not empty, a single layer holds one model for each of these, which replace ``l2``. The models have
            equal shares of the outputs, in this order, and each has its own loss; see :mod:`.penalties`.
        bends: as :attr:`~hansa.core.params.Layout.bends`. The input width includes them.
        horizon: with the survival loss, the time by which it predicts the risk.
    """

    widths: tuple[int, ...]
    activation: Activation
    loss: Loss
    l2: float = 0.0
    class_weights: ClassWeights = None
    penalties: tuple[float, ...] = ()
    bends: tuple[int, ...] = ()
    horizon: float = 0.0

    @property
    def n_features(self) -> int:
        """The number of features of an example, which has no bends."""
        return self.widths[0] - len(self.bends)

    def layout(self, dtype: str) -> Layout:
        """Return the parameters' layout; a single layer has the tensor names of PyTorch's ``Linear``."""
        layer_count = len(self.widths) - 1
        names: list[str] = []
        shapes: list[tuple[int, ...]] = []
        for index in range(layer_count):
            prefix = f"layers.{index}." if layer_count > 1 else ""
            fan_in, fan_out = self.widths[index : index + 2]
            names += [f"{prefix}weight", f"{prefix}bias"]
            shapes += [(fan_out, fan_in), (fan_out,)]

        return Layout(tuple(names), tuple(shapes), dtype, bends=self.bends)

    def layers(self, flat: Array) -> list[Layer]:
        """Return views into ``flat``, shape (parties, size)."""
        layers = []
        start = 0
        for fan_out, fan_in in zip(self.widths[1:], self.widths[:-1], strict=True):
            bias_start = start + fan_out * fan_in
            end = bias_start + fan_out
            weight = flat[:, start:bias_start].reshape(-1, fan_out, fan_in)
            layers.append(Layer(weight, flat[:, bias_start:end]))
            start = end

        return layers


def forward(network: Network, layers: Sequence[Layer], x: Array) -> list[Array]:
    """Return the input of each layer and the network's output, for ``x`` of shape (parties, examples, features)."""
    activations = [x]
    for index, layer in enumerate(layers):
        z: Array = activations[-1] @ layer.weight.swapaxes(1, 2)
        z += layer.bias[:, None, :]
        if index < len(layers) - 1:
            z = np.maximum(z, 0.0, out=z) if network.activation == "relu" else np.tanh(z, out=z)
        activations.append(z)

    return activations


def loss_and_grad(loss: Loss, output: Array, target: Array) -> tuple[Array, Array]:
    """Return the per-example losses, shape (parties, examples), and their gradients with respect to ``output``.

    ``output`` is overwritten, and the gradient may alias it.

    Args:
        loss: the network's loss.
        output: shape (parties, examples, outputs).
        target: valid class indices, shape (parties, examples), regression targets or labels shaped like ``output``,
            or survival times in units of the horizon, shape (parties, examples, 1).
    """
    if loss == "mse":
        output -= target
        grad_output = output * (2.0 / output.shape[-1])
        mean_squares: Array = np.einsum("pno,pno->pn", output, output) / output.shape[-1]
        return mean_squares, grad_output

    if loss == "survival":
        terms = survival.compute_terms(output.reshape(-1, output.shape[-1]), target)
        output[:] = terms.gradients.reshape(output.shape)
        return terms.losses.astype(output.dtype).reshape(output.shape[:-1]), output

    if loss == "logistic":
        is_known = target != UNKNOWN_LABEL
        is_positive = target == 1
        label_losses = np.logaddexp(0.0, np.where(is_positive, -output, output))
        return (label_losses * is_known).sum(axis=-1), (sigmoid(output) - is_positive) * is_known

    # One number locates an element of `values`, which is several times faster than a row and a column.
    classes = output.shape[-1]
    values = output.reshape(-1)
    rows = values.reshape(-1, classes)
    row_starts = np.arange(0, len(values), classes)
    target_indices = row_starts + target.ravel()

    # Subtracting each row's maximum changes no probability, and keeps the exponentials from overflowing.
    maxima = values[row_starts + rows.argmax(axis=1)]
    rows -= maxima[:, None]
    target_logits = values[target_indices]

    # The gradient, softmax(logits) - one_hot(target), replaces the logits in place.
    np.exp(values, out=values)
    exp_sums = rows.dot(_make_ones(classes, rows.dtype))
    rows /= exp_sums[:, None]
    values[target_indices] -= 1.0

    losses: Array = (np.log(exp_sums) - target_logits).reshape(target.shape)
    return losses, values.reshape(output.shape)


def loss_and_grad_by_model(network: Network, output: Array, target: Array) -> tuple[Array, Array]:
    """Do as :func:`loss_and_grad` does for a network with ``penalties``. The losses have a last axis for its models."""
    parties, examples, width = output.shape
    n_models = len(network.penalties)

    # Each model's outputs for an example count as an example of their own.
    by_model = output.reshape(parties, examples * n_models, width // n_models)
    losses, grad_output = loss_and_grad(network.loss, by_model, np.repeat(target, n_models, axis=1))
    return losses.reshape(parties, examples, n_models), grad_output.reshape(output.shape)


@lru_cache(maxsize=8)
def _make_ones(size: int, dtype: np.dtype[np.generic]) -> Array:
    """Return a shared vector of ones. A product with it sums short rows faster than ``sum`` does."""
    return np.ones(size, dtype)


def gradient(
    network: Network,
    layers: Sequence[Layer],
    grads: Sequence[Layer],
    x: Array,
    target: Array,
    example_weights: Array,
    logit_offsets: Array | None = None,
) -> Array:
    """Write each party's gradient to ``grads`` and return the per-example losses, shape (parties, examples).

    Args:
        network: the architecture.
        layers: the parameters.
        grads: output views, shaped like ``layers``.
        x: shape (parties, examples, features).
        target: see :func:`loss_and_grad`.
        example_weights: each example's weight in its party's mean loss, 0 for padding; shape (parties, examples).
        logit_offsets: added to the outputs before the loss, shape (parties, outputs).
    """
    *activations, output = forward(network, layers, x)
    if logit_offsets is not None:
        output += logit_offsets[:, None, :]

    if network.penalties:
        by_model, grad_output = loss_and_grad_by_model(network, output, target)
        losses: Array = by_model.mean(axis=-1)
    else:
        losses, grad_output = loss_and_grad(network.loss, output, target)

    grad_output *= example_weights[:, :, None]
    backward(network, layers, grads, activations, grad_output)
    return losses


def backward(
    network: Network, layers: Sequence[Layer], grads: Sequence[Layer], activations: Sequence[Array], grad_output: Array
) -> Array:
    """Write the gradients, L2 penalty included, to ``grads``; return the gradient at the first pre-activation.

    Args:
        network: the architecture.
        layers: the parameters.
        grads: output views, shaped like ``layers``.
        activations: each layer's input, from :func:`forward`.
        grad_output: the gradient with respect to the output, shape (parties, examples, outputs).
    """
    for index in reversed(range(len(layers))):
        weight = layers[index].weight
        weight_grad, bias_grad = grads[index]
        activation = activations[index]
        np.matmul(grad_output.swapaxes(1, 2), activation, out=weight_grad)
        np.add.reduce(grad_output, axis=1, out=bias_grad)
        if network.penalties:
            by_output = np.repeat(network.penalties, weight.shape[1] // len(network.penalties))
            weight_grad += by_output.astype(weight.dtype)[:, None] * weight
        elif network.l2:
            weight_grad += network.l2 * weight

        if index > 0:
            grad_output = grad_output @ weight
            if network.activation == "relu":
                grad_output *= (activation > 0).astype(grad_output.dtype)  # faster than a cast within the product
            else:
                grad_output *= 1.0 - np.square(activation)
    return grad_output


def backward_from_features(network: Network, flat: Array, x: Array, grad_features: Array) -> Array:
    """Backpropagate a gradient from the last layer's input; return the gradient with respect to one party's parameters.

    Args:
        network: the architecture, with at least one hidden layer.
        flat: the parameters, shape (size,).
        x: shape (1, examples, features).
        grad_features: shape (examples, width).
    """
    layers = network.layers(flat[None])
    *layer_inputs, features, _ = forward(network, layers, x)
    if network.activation == "relu":
        grad_preactivation = grad_features * (features > 0)
    else:
        grad_preactivation = grad_features * (1.0 - np.square(features))

    # The last layer is left out, so its gradient stays zero.
    grad = np.zeros_like(flat)
    backward(
        replace(network, l2=0.0),
        layers=layers[:-1],
        grads=network.layers(grad[None])[:-1],
        activations=layer_inputs,
        grad_output=grad_preactivation.astype(grad.dtype, copy=False),
    )

    return grad
