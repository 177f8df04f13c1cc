"""Exact low-rank SGD for dense layers: trains many parties at once without materializing their weights.

For one layer, let ``W_0`` be the received weights, ``A_i`` the inputs of step i with a row per example, and ``D_i`` the
gradients at its outputs. The gradient of step i is ``G_i = D_i^T A_i``. The weights after ``t`` steps are
``a_t W_0 + sum_i c_{t,i} G_i``; momentum, Nesterov, weight decay and a proximal term change only the scalars. A forward
pass on inputs ``X`` is therefore one product ``X W_0^T`` shared by all parties, plus the low-rank correction
``(X A^T * c) D``, where ``A`` and ``D`` stack all earlier steps. A bias is a weight with constant input 1, which adds 1
to every entry of ``X A^T``.

:class:`FactoredLayer` stores a layer's ``A`` and ``D``, and :class:`Coefficients` tracks the scalars ``a`` and ``c``.

The result equals sequential training up to rounding. The cost is quadratic in the number of examples processed, so factors
pay off when ``steps * batch`` is small relative to the layer's widths.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple, final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.learner import LocalWork
from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.layerwise.factored_updates import (
    Dense,
    FactoredUpdates,
    Factors,
    times_transposed,
)
from hansa.learners.torch.accelerators.layerwise.minibatches import PaddedBatches
from hansa.learners.torch.losses.named import Loss


class Step(NamedTuple):
    """One SGD step of all parties.

    Args:
        rows: its examples' place among those of all steps.
        example_weights: each example's factor in the gradient, shape (parties, examples).
        factor: the coefficients of the earlier examples' gradients, shape (parties, 1, rows.start); None means 1.
        shrink: the coefficient of ``W_0``, shape (parties, 1, 1); None means 1.
    """

    rows: slice
    example_weights: torch.Tensor
    factor: torch.Tensor | None = None
    shrink: torch.Tensor | None = None


@final
class FactoredLayer:
    """A dense layer's shared weights, and all parties' factors so far.

    Args:
        spec: the layer's location in ``start``.
        start: the received model.
        inputs: the storage for the inputs of all steps, shape (parties, examples, spec.inputs).

    Attributes:
        output_grads: the storage for ``D``, shape (parties, examples, spec.outputs). :meth:`forward` records a step's
            inputs, but the caller must write its output gradients here before the next step.
    """

    def __init__(self, spec: Dense, start: torch.Tensor, inputs: torch.Tensor) -> None:
        self.spec = spec
        self.inputs = inputs
        self.output_grads = start.new_empty((*inputs.shape[:2], spec.outputs))
        self._weight = start[spec.weight : spec.weight + spec.outputs * spec.inputs].view(spec.outputs, spec.inputs)
        self._bias = None if spec.bias is None else start[spec.bias : spec.bias + spec.outputs]

    def forward(self, x: torch.Tensor, step: Step) -> torch.Tensor:
        """Return each party's outputs for ``x``, shape (parties, examples, spec.inputs)."""
        self.inputs[:, step.rows] = x
        output = times_transposed(x, self._weight, self._bias)
        return _correct(
            base=output, x=x, left=self.inputs, right=self.output_grads, step=step, has_bias=self._bias is not None
        )

    def backward(self, grad: torch.Tensor, step: Step) -> torch.Tensor:
        """Return the gradient at the input, given that at the output."""
        return _correct(
            base=times_transposed(grad, self._weight.T),
            x=grad,
            left=self.output_grads,
            right=self.inputs,
            step=step,
            has_bias=False,
        )


def _correct(
    base: torch.Tensor, x: torch.Tensor, left: torch.Tensor, right: torch.Tensor, step: Step, has_bias: bool
) -> torch.Tensor:
    """Turn ``base``, the product of ``x`` with the initial weights, into that with each party's current weights.

    The result is ``shrink * base + (x left^T * factor) right`` over the examples of earlier steps, and may overwrite
    ``base``. The forward pass has ``left = A`` and ``right = D``; the backward pass swaps them.
    """
    past = step.rows.start  # the number of examples in earlier steps
    if not past:
        return base

    kernel = torch.bmm(x, left[:, :past].mT)
    if has_bias:
        kernel += 1.0
    if step.factor is not None:
        kernel *= step.factor
    if step.shrink is not None:
        base *= step.shrink

    return base.contiguous().baddbmm_(kernel, right[:, :past])  # a strided result would be computed party by party


def compute_loss_and_grad(
    loss: Loss, output: torch.Tensor, target: torch.Tensor, example_weights: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each example's loss, shape (parties, examples), and the gradient of their weighted sum at ``output``."""
    if loss.name == "cross_entropy" and output.ndim == 3 and not target.is_floating_point():
        # Classes come first, because PyTorch's softmax is slow over a last axis as short as a number of classes.
        log_p = output.permute(2, 0, 1).log_softmax(0)
        labels = target[None]
        losses = log_p.gather(0, labels).neg_()[0]

        # The gradient is weight * (softmax - onehot(label)).
        grad = log_p.exp_().mul_(example_weights).scatter_add_(0, labels, -example_weights[None])
        return losses, grad.permute(1, 2, 0).contiguous()

    assert loss.each is not None
    leaf = output.detach().flatten(0, 1).requires_grad_()
    with torch.enable_grad():
        losses = loss.each(leaf, target.flatten(0, 1))

    (grad,) = torch.autograd.grad(losses, leaf, example_weights.reshape(-1))
    return losses.detach().view(example_weights.shape), grad.reshape(output.shape)


@final
class Coefficients:
    """SGD on the scalar coefficients: party ``p`` has the weights ``w[p, 0] W_0 + sum_i w[p, 1 + i] G_i``.

    Attributes:
        is_plain: whether there is no momentum, weight decay or proximal term. The coefficients are then constant, and
            are folded into the example weights: backpropagation yields the step itself, ``-rate * gradient``.
        proximal: each party's proximal coefficient.
    """

    def __init__(self, sgd: SGD, works: Sequence[LocalWork], data: PaddedBatches, start: torch.Tensor) -> None:
        self.proximal = [work.proximal for work in works]
        self.is_plain = not (sgd.momentum or sgd.weight_decay or any(self.proximal))
        self._sgd = sgd
        self._data = data
        self._start = start
        self._bounds = [0, *accumulate(data.widths)]
        weights = data.example_weights * -data.rates[:, :, None] if self.is_plain else data.example_weights
        self._example_weights = self._to_tensor(data.pack(weights))

        # A row holds a party's coefficients of W_0, G_0, G_1 and so on. The received model is (1, 0, 0, ...).
        if not self.is_plain:
            self._origin = np.eye(1, 1 + data.steps)
            self._weights = np.repeat(self._origin, data.parties, axis=0)
            self._velocity = np.zeros_like(self._weights)

    def advance(self, index: int) -> Step:
        """Return the coefficients before step ``index``, and run that step on them."""
        rows = slice(self._bounds[index], self._bounds[index + 1])
        example_weights = self._example_weights[:, rows]
        if self.is_plain:
            return Step(rows, example_weights)

        sgd = self._sgd
        weights = self._weights
        shrink = self._to_tensor(weights[:, :1, None]) if sgd.weight_decay else None
        step = Step(rows, example_weights, factor=self._spread(index)[:, None, :], shrink=shrink)

        # The penalties are linear in the weights, so they apply to the coefficients. The loss contributes G_index.
        gradient = np.array(self.proximal)[:, None] * (weights - self._origin) + sgd.weight_decay * weights
        gradient[:, 1 + index] += 1.0
        if sgd.momentum:
            self._velocity = sgd.momentum * self._velocity + gradient
            gradient = gradient + sgd.momentum * self._velocity if sgd.nesterov else self._velocity

        self._weights = weights - self._data.rates[:, index, None] * gradient
        return step

    def make_updates(
        self, layers: Sequence[FactoredLayer], stacked: Sequence[tuple[int, torch.Tensor]]
    ) -> FactoredUpdates:
        """Return the parties' deltas after the last step; ``stacked`` is as in :class:`FactoredUpdates`.

        This scales the layers' output gradients in place, so it may be called only once.
        """
        shrink = np.zeros(self._data.parties)
        if not self.is_plain:
            shrink = self._weights[:, 0] - 1.0
            factor = self._spread(self._data.steps)[:, :, None]
            for layer in layers:
                layer.output_grads *= factor

        factors = [Factors(layer.spec, layer.inputs, layer.output_grads) for layer in layers]
        return FactoredUpdates(self._start, shrink, factors, stacked)

    def _spread(self, steps: int) -> torch.Tensor:
        """Return the coefficient of each example of the first ``steps`` steps."""
        return self._to_tensor(np.repeat(self._weights[:, 1 : 1 + steps], self._data.widths[:steps], axis=1))

    def _to_tensor(self, array: npt.NDArray[np.float64]) -> torch.Tensor:
        return torch.from_numpy(array).to(self._start.device, self._start.dtype)
