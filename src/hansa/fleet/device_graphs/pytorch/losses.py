"""The loss and the accuracy of a batch's examples, without its padding.

There are three ways to leave the padding out, and each is exact:

1. A named loss on class labels gets ``ignore_index`` as the padding's label.
2. Another named loss that is a mean over examples is weighted by the graph's input ``weight``.
3. Any other loss may mix the examples, as a Dice or a Cox loss does. It is traced once for each number of examples, and the
   graph runs the trace that fits the batch.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

from hansa.errors import ConfigError
from hansa.fleet.device_graphs.builder import TensorType
from hansa.fleet.device_graphs.pytorch.tracer import Tracer
from hansa.learners.torch.losses.named import Loss, count_terms

_PROBABILITY_THRESHOLD: Final = 0.5


class PaddedBatch(NamedTuple):
    """The model's output for a batch, its targets in the form that the loss takes, and the graph's input ``weight``."""

    output: Tensor
    target: Tensor
    weight: Tensor


def compute_step_loss(loss: Loss, output: Tensor, target: Tensor, batch_size: int) -> Tensor:
    """Return the loss of a step without padding, which the learner accumulates over batches of ``batch_size``."""
    if len(output) <= batch_size:
        return loss.mean(output, target).reshape(())

    batches = list(zip(torch.split(output, batch_size), torch.split(target, batch_size), strict=True))
    terms = [count_terms(loss, batch_target) for _, batch_target in batches]
    total = output.new_zeros(())
    for (batch_output, batch_target), count in zip(batches, terms, strict=True):
        if count:
            share = 1.0 if loss.is_sum else count / sum(terms)
            total = total + share * loss.mean(batch_output, batch_target).reshape(())
    return total


def trace_loss(tracer: Tracer, loss: Loss, batch: PaddedBatch, batch_size: int, *, training: bool) -> list[Tensor]:
    """Trace a batch's loss. Return it, followed in ``training`` by its gradient with respect to the output."""
    output = batch.output.detach().requires_grad_(training)
    if loss.kind == "classes" and not batch.target.is_floating_point():
        labels = batch.target.masked_fill(_align(batch.weight, batch.target) == 0, loss.ignore_index)
        results = _append_gradient(loss.mean(output, labels), output)

        # PyTorch's mean over no labels is NaN. As in the learner, such a batch changes nothing.
        has_labels = (labels != loss.ignore_index).any()
        return [result.where(has_labels, 0.0) for result in results]

    if loss.each is not None:
        value = (loss.each(output, batch.target) * batch.weight).sum() / batch.weight.sum()
        return _append_gradient(value, output)

    return _trace_each_size(tracer, loss, batch._replace(output=output), batch_size)


def compute_accuracy(loss: Loss, kind: str, batch: PaddedBatch) -> Tensor:
    """Return the fraction of a batch's labelled positions that are right. ``kind`` is the result of :meth:`Loss.outputs`."""
    output, target, weight = batch
    if kind == "classes":
        labels = target.argmax(1) if target.is_floating_point() else target
        is_correct = output.argmax(1) == labels
        counts = _align(weight, labels) * (labels != loss.ignore_index)
    else:
        threshold = 0.0 if kind == "logits" else _PROBABILITY_THRESHOLD
        is_correct = (output.reshape(target.shape) > threshold) == (target > _PROBABILITY_THRESHOLD)
        counts = _align(weight, target).expand(target.shape)

    return (is_correct * counts).sum() / counts.sum().clamp_min(1.0)


def _trace_each_size(tracer: Tracer, loss: Loss, batch: PaddedBatch, batch_size: int) -> list[Tensor]:
    rows = len(batch.output)
    training = batch.output.requires_grad
    shapes = [(), tuple(batch.output.shape)] if training else [()]
    output_value = tracer.read(batch.output)
    target_value = tracer.read(batch.target)

    def compute_case(count: int) -> list[Tensor]:
        # Each case has its own copies, because a loss may change its arguments.
        output = tracer.bind(batch.output, output_value).requires_grad_(training)
        target = tracer.bind(batch.target, target_value)
        try:
            value = compute_step_loss(loss, output[:count].clone(), target[:count], batch_size)
            return _append_gradient(value, output)
        except ConfigError:
            raise
        except RuntimeError, ValueError, IndexError, ZeroDivisionError:
            if count == rows:
                raise

            # The learner fails on such a batch too, as a pairwise loss may on one example. A device discards NaN.
            return [torch.full(shape, torch.nan) for shape in shapes]

    def trace_case(count: int) -> list[str]:
        with tracer.scope():
            return [tracer.read(result) for result in compute_case(count)]

    n_examples = tracer.read((batch.weight > 0).sum())
    types = [TensorType("float32", shape) for shape in shapes]
    values = tracer.graph.switch(n_examples, range(1, rows + 1), trace_case, types)
    return [tracer.bind(batch.output.new_zeros(shape), value) for shape, value in zip(shapes, values, strict=True)]


def _align(weight: Tensor, target: Tensor) -> Tensor:
    """Return the rows' weights in a shape that broadcasts to the targets'."""
    return weight.reshape(-1, *[1] * (target.ndim - 1))


def _append_gradient(value: Tensor, output: Tensor) -> list[Tensor]:
    """Return a loss, followed by its gradient with respect to ``output`` if that requires one."""
    if not output.requires_grad:
        return [value]
    return [value, *torch.autograd.grad(value, output)]
