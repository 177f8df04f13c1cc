"""The layers of a group of parties during local training: each applies the SGD step in its own backward pass.

Values have the shape (parties * examples, ...), with each party's examples adjacent.

A layer is either a :class:`StackedLayer`, which holds a copy of its parameters for each party, or a
:class:`FactoredDense`, which records its inputs and output gradients instead. The ``forward`` of both returns the output
and a :data:`Backward` function. :class:`LayerFunction` makes autograd call that function, so a backward pass through the
model is also the optimizer step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias, final

import torch
import torch.nn.functional as F
from torch import nn

from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.layerwise.factored_updates import Dense, times_transposed
from hansa.learners.torch.accelerators.layerwise.graph import Layer, Parameter
from hansa.learners.torch.accelerators.layerwise.low_rank import FactoredLayer, Step

Backward: TypeAlias = Callable[[torch.Tensor], torch.Tensor | None]
"""Updates a layer from its output's gradient, and returns its input's gradient if that is needed."""


@final
class StackedSGD:
    """The settings of SGD on stacked parameters.

    Args:
        sgd: the optimizer.
        proximal: each party's proximal coefficient, shape (parties, 1); None if all are 0.

    Attributes:
        rates: the current step's learning rates, shape (parties, 1), which the training loop sets before the backward
            pass. It is None for plain SGD, whose gradients arrive already scaled by ``-rate``.
    """

    def __init__(self, sgd: SGD, proximal: torch.Tensor | None) -> None:
        self.sgd = sgd
        self.proximal = proximal
        self.rates: torch.Tensor | None = None


@final
class StackedParameter:
    """One parameter of every party.

    Attributes:
        value: shape (parties, ...); before the first step, the received value with shape (1, ...).
    """

    def __init__(self, parameter: Parameter, start: torch.Tensor, optimizer: StackedSGD) -> None:
        self.offset = parameter.offset
        self._optimizer = optimizer
        self._origin = start[self.offset : self.offset + math.prod(parameter.shape)]
        self.value = self._origin.view(1, *parameter.shape)
        self._velocity: torch.Tensor | None = None
        self._has_moved = False

    def step(self, grad: torch.Tensor) -> None:
        """Apply one optimizer step; ``grad`` has the shape (parties, ...), and is overwritten."""
        grad = grad.flatten(1)
        value = self.value.flatten(1)

        rates = self._optimizer.rates
        if rates is not None:  # otherwise this is plain SGD, and ``grad`` is already the step
            self._add_penalties_and_momentum(grad, value)
            grad.mul_(-rates)

        # The gradient's memory becomes the new value, so the received model, which ``value`` may view, stays unchanged.
        self.value = grad.add_(value).view(-1, *self.value.shape[1:])
        self._has_moved = True

    def _add_penalties_and_momentum(self, grad: torch.Tensor, value: torch.Tensor) -> None:
        """Turn ``grad`` in place into the direction of the step, and update the velocity."""
        sgd = self._optimizer.sgd
        proximal = self._optimizer.proximal
        if proximal is not None:
            grad.addcmul_(value - self._origin, proximal)
        if sgd.weight_decay:
            grad.add_(value, alpha=sgd.weight_decay)
        if not sgd.momentum:
            return

        if self._velocity is None:
            self._velocity = grad.clone()
        else:
            self._velocity.mul_(sgd.momentum).add_(grad)

        if sgd.nesterov:
            grad.add_(self._velocity, alpha=sgd.momentum)
        else:
            grad.copy_(self._velocity)

    def step_outer(self, output_grads: torch.Tensor, inputs: torch.Tensor) -> None:
        """Apply one step with a dense layer's gradient ``output_grads^T inputs``.

        Once each party has its own copy of the value, plain SGD adds that product in place, without storing it.
        """
        if self._has_moved and self._optimizer.rates is None:
            self.value.baddbmm_(output_grads.mT, inputs)
        else:
            self.step(torch.bmm(output_grads.mT, inputs))

    def compute_deltas(self) -> torch.Tensor:
        """Return the parties' deltas, shape (parties, elements), overwriting their parameter values."""
        assert self._has_moved
        return self.value.flatten(1).sub_(self._origin)


@final
class FactoredDense:
    """A dense layer whose deltas stay low-rank factors; see :mod:`hansa.learners.torch.accelerators.layerwise.low_rank`."""

    def __init__(self, layer: Layer, start: torch.Tensor, parties: int, examples: int) -> None:
        outputs, inputs = layer.weight.shape
        spec = Dense(
            inputs=inputs,
            outputs=outputs,
            weight=layer.weight.offset,
            bias=None if layer.bias is None else layer.bias.offset,
        )
        self.factors = FactoredLayer(spec, start, start.new_empty((parties, examples, inputs)))
        self._parties = parties

    def forward(self, x: torch.Tensor, step: Step, needs_input_grad: bool) -> tuple[torch.Tensor, Backward]:
        """Return the output, and the function for its backward pass."""

        def backward(grad: torch.Tensor) -> torch.Tensor | None:
            grad = torch.unflatten(grad.contiguous(), 0, (self._parties, -1))
            self.factors.output_grads[:, step.rows] = grad
            return self.factors.backward(grad, step).flatten(0, 1) if needs_input_grad else None

        inputs_by_party = torch.unflatten(x.contiguous(), 0, (self._parties, -1))
        output = self.factors.forward(inputs_by_party, step)
        return output.flatten(0, 1), backward


@final
class StackedLayer:
    """A layer with a copy of its parameters for each party."""

    def __init__(self, layer: Layer, start: torch.Tensor, parties: int, optimizer: StackedSGD) -> None:
        self._layer = layer
        self._parties = parties
        self._weight = StackedParameter(layer.weight, start, optimizer)
        self._bias = None if layer.bias is None else StackedParameter(layer.bias, start, optimizer)
        self.parameters = [self._weight] if self._bias is None else [self._weight, self._bias]

    def forward(self, x: torch.Tensor, step: Step, needs_input_grad: bool) -> tuple[torch.Tensor, Backward]:
        """Return the output, and the function for its backward pass."""
        if self._layer.convolution is not None:
            return self._convolve(x, needs_input_grad)
        if isinstance(self._layer.module, nn.Linear):
            return self._multiply(x, needs_input_grad)
        return self._scale(x)

    def _convolve(self, x: torch.Tensor, needs_input_grad: bool) -> tuple[torch.Tensor, Backward]:
        """Apply a convolution to ``x`` of shape (parties * examples, channels, height, width)."""
        assert self._layer.convolution is not None
        weight = self._weight.value
        bias = None if self._bias is None else self._bias.value
        output, differentiate = self._layer.convolution.forward(x, weight, bias, self._parties, needs_input_grad)

        def backward(grad: torch.Tensor) -> torch.Tensor | None:
            grad = grad.contiguous(memory_format=torch.channels_last)
            input_grad, weight_grad = differentiate(grad)
            self._weight.step(weight_grad)
            self._step_bias(grad.permute(0, 2, 3, 1))
            return input_grad

        return output, backward

    def _multiply(self, x: torch.Tensor, needs_input_grad: bool) -> tuple[torch.Tensor, Backward]:
        """Apply a dense layer to the last axis of ``x``."""
        weight = self._weight.value
        rows = x.reshape(self._parties, -1, x.shape[-1])

        def multiply(left: torch.Tensor, matrices: torch.Tensor) -> torch.Tensor:
            if len(matrices) == 1:  # the parties still share the received weights
                return times_transposed(left, matrices[0])
            return torch.bmm(left, matrices.mT)

        def backward(grad: torch.Tensor) -> torch.Tensor | None:
            grad = grad.contiguous().view(self._parties, -1, grad.shape[-1])

            # The input's gradient comes first, because the step may change ``weight`` in place.
            input_grad = multiply(grad, weight.mT).reshape(x.shape) if needs_input_grad else None
            self._weight.step_outer(grad, rows)
            self._step_bias(grad)
            return input_grad

        output = multiply(rows, weight).contiguous()
        if self._bias is not None:
            output += self._bias.value[:, None]

        return output.view(*x.shape[:-1], -1), backward

    def _scale(self, x: torch.Tensor) -> tuple[torch.Tensor, Backward]:
        """Apply the affine part of a normalization layer to ``x``, which :func:`normalize` has already normalized.

        The work is done on rows of shape (parties, positions, features). GroupNorm has its features on axis 1, and
        LayerNorm on the last axes.
        """
        is_channelwise = isinstance(self._layer.module, nn.GroupNorm)
        features = math.prod(self._layer.weight.shape)

        def to_rows(value: torch.Tensor) -> torch.Tensor:
            return (value.movedim(1, -1) if is_channelwise else value).reshape(self._parties, -1, features)

        def from_rows(value: torch.Tensor) -> torch.Tensor:
            if is_channelwise:
                return value.reshape(x.movedim(1, -1).shape).movedim(-1, 1)
            return value.reshape(x.shape)

        rows = to_rows(x)
        weight = self._weight.value.view(-1, 1, features)

        def backward(grad: torch.Tensor) -> torch.Tensor:
            grad = to_rows(grad)
            self._weight.step((grad * rows).sum(1))
            self._step_bias(grad)
            return from_rows(grad * weight)

        output = rows * weight
        if self._bias is not None:
            output += self._bias.value.view(-1, 1, features)

        return from_rows(output), backward

    def _step_bias(self, grad: torch.Tensor) -> None:
        """Step the bias, if there is one, by the output's gradient, whose last axis must be the bias's."""
        if self._bias is not None:
            self._bias.step(grad.reshape(self._parties, -1, grad.shape[-1]).sum(1))


def normalize(module: nn.Module, x: torch.Tensor) -> torch.Tensor:
    """Apply the part of a normalization layer that has no parameters; other layers have none."""
    if isinstance(module, nn.GroupNorm):
        return F.group_norm(x, module.num_groups, eps=module.eps)
    if isinstance(module, nn.LayerNorm):
        return F.layer_norm(x, module.normalized_shape, eps=module.eps)
    return x


@final
class LayerFunction(torch.autograd.Function):
    """Connects a layer to autograd, which differentiates the operations between layers.

    ``anchor`` stands for the layer's parameters: asking for its gradient runs the layer's backward pass.
    """

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, anchor: torch.Tensor, layer: FactoredDense | StackedLayer, step: Step
    ) -> torch.Tensor:
        output, ctx.differentiate = layer.forward(x.detach(), step, ctx.needs_input_grad[0])
        ctx.anchor_grad = anchor.detach()
        return output.detach()  # autograd forbids in-place operations on a view that a custom function returns

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Sequence[torch.Tensor | None]:
        return ctx.differentiate(grads[0]), ctx.anchor_grad, None, None
