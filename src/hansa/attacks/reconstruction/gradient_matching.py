"""Gradient matching, the optimization problem shared by DLG, iDLG and Inverting Gradients.

Dummy examples are optimized until their gradient matches the observed update. Only directions are compared, because
clipping, the optimizer and multiple local steps change the update's norm.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Final, final

import numpy as np

from hansa.attacks.observed_updates import Knowledge, ObservedUpdate
from hansa.core.learner import Learner
from hansa.core.model import bends
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.numpy import MLP, Linear, Softmax

if TYPE_CHECKING:
    import torch

MAX_EXAMPLES: Final = 16
"""The maximum number of examples reconstructed from one update."""


@final
@dataclass(frozen=True)
class DifferentiableModel:
    """A learner's model as twice-differentiable PyTorch functions.

    Args:
        tensors: the trainable parameters, in layout order.
        output: the forward pass.
        loss: the mean loss, given outputs and targets.
        classes: whether the task is classification.
    """

    tensors: Sequence[torch.Tensor]
    output: Callable[[torch.Tensor], torch.Tensor]
    loss: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    classes: bool

    def direction(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the flattened gradient of the loss with respect to the parameters, normalized to unit L2 norm."""
        import torch

        gradients = torch.autograd.grad(self.loss(self.output(x), y), self.tensors, create_graph=True)
        return _normalize(torch.cat([gradient.reshape(-1) for gradient in gradients]))


@final
@dataclass(frozen=True)
class MatchingProblem:
    """A gradient matching problem: the dummy examples and the gradient direction that they must reproduce.

    Args:
        model: the model at which the observed gradient was computed.
        target: the observed gradient, normalized to unit L2 norm.
        x: the dummy inputs, shape (examples, \\*shape).
        y: the known labels, or dummy targets that are optimized along with the inputs.
        labelled: whether the labels are known.
    """

    model: DifferentiableModel
    target: torch.Tensor
    x: torch.Tensor
    y: torch.Tensor
    labelled: bool

    @property
    def variables(self) -> list[torch.Tensor]:
        """The tensors to optimize."""
        return [self.x] if self.labelled else [self.x, self.y]

    def direction(self) -> torch.Tensor:
        """Return the normalized gradient of the current dummy examples."""
        targets = self.y
        if self.model.classes and not self.labelled:  # dummy labels are logits
            targets = targets.softmax(dim=1)
        return self.model.direction(self.x, targets)

    def get_inputs(self) -> Array:
        """Return the current dummy inputs."""
        return self.x.detach().numpy()


def limit_torch_threads() -> AbstractContextManager[None]:
    """Return a context that limits PyTorch to one thread, since more threads slow small models down.

    Raises:
        MissingExtra: the extra ``torch`` is not installed.
    """
    try:
        import_module("torch")  # the thread limit applies only to loaded libraries
    except ModuleNotFoundError:
        raise MissingExtra("gradient matching", "torch") from None
    return limit_threads(1)


def init_matching(seen: ObservedUpdate, known: Knowledge, key: Key) -> MatchingProblem:
    """Set up a gradient matching problem with Gaussian dummy inputs.

    Raises:
        ConfigError: the learner does not support gradient matching.
    """
    model = _build_model(known.learner, seen.params)
    import torch

    count = min(seen.examples, MAX_EXAMPLES)
    x = torch.from_numpy(key.generator().normal(size=(count, *known.shape))).requires_grad_()
    target = _normalize(torch.from_numpy(-seen.delta.astype(np.float64)))
    try:
        y = _init_targets(model, x, known.labels, key)
        problem = MatchingProblem(model, target, x, y, labelled=known.labels is not None)
        # A trial step finds a model without a second derivative before the attack starts.
        problem.direction().sum().backward()  # type: ignore[no-untyped-call]
    except (RuntimeError, TypeError, ValueError) as error:
        # Token inputs are not differentiable, some layers lack a second derivative, and BatchNorm needs two examples.
        reason = str(error).partition("\n")[0][:200]
        raise ConfigError(f"the gradients of this model cannot be matched: {reason}") from error

    return problem


def _init_targets(model: DifferentiableModel, x: torch.Tensor, labels: Array | None, key: Key) -> torch.Tensor:
    """Return the targets of the dummy inputs: evenly spaced known labels, or else Gaussian variables."""
    import torch

    with torch.no_grad():
        output_shape = tuple(model.output(x).shape)

    if labels is None:
        return torch.from_numpy(key.child("targets").generator().normal(size=output_shape)).requires_grad_()

    batch_labels = labels[np.linspace(0, len(labels) - 1, len(x)).astype(int)]
    if not model.classes:
        batch_labels = batch_labels.astype(np.float64).reshape(output_shape)
    return torch.from_numpy(batch_labels)


def _normalize(vector: torch.Tensor) -> torch.Tensor:
    """Normalize a vector to unit L2 norm; a zero vector stays zero."""
    return vector / (vector.norm() + 1e-30)


def _build_model(learner: Learner, params: Params) -> DifferentiableModel:
    """Build the learner's model in float64, with BatchNorm in training mode.

    Raises:
        ConfigError: the learner does not support gradient matching.
    """
    if isinstance(learner, Linear | Softmax | MLP):
        return _port_numpy_model(learner, params)

    from hansa.client.torch_internals import BATCH_NORM
    from hansa.learners.torch import Torch

    if not isinstance(learner, Torch):
        raise ConfigError(
            f"the gradients of {type(learner).__name__} cannot be matched; use Linear, Softmax, MLP or Torch"
        )

    module = learner.to_native(params).cpu().double()
    for layer in module.modules():
        if isinstance(layer, BATCH_NORM):
            layer.train()

    named = dict(module.named_parameters())
    trained = [named[name] for name in params.layout.names if name in named]
    loss = learner.resolved_loss
    return DifferentiableModel(trained, module, loss.mean, loss.kind == "classes")


def _port_numpy_model(learner: Linear | Softmax | MLP, params: Params) -> DifferentiableModel:
    """Rebuild a NumPy learner's dense network from PyTorch functions."""
    import torch
    import torch.nn.functional as F

    network = learner.network(params)
    tensors = [torch.from_numpy(value.astype(np.float64)).requires_grad_() for value in params.tensors().values()]
    # The tensors alternate between each layer's weight and its bias.
    first_layer, *later_layers = zip(tensors[0::2], tensors[1::2], strict=True)
    activation = torch.relu if network.activation == "relu" else torch.tanh

    def output(x: torch.Tensor) -> torch.Tensor:
        x = x.flatten(1)
        bent = bends.SCALE * (x[:, list(network.bends)].abs() - bends.CENTRE)
        x = F.linear(torch.cat([x, bent], dim=1), *first_layer)
        for weight, bias in later_layers:
            x = F.linear(activation(x), weight, bias)
        return x

    if network.loss == "cross_entropy":
        return DifferentiableModel(tensors, output, F.cross_entropy, classes=True)
    return DifferentiableModel(tensors, output, F.mse_loss, classes=False)
