"""Local SGD for a group of parties in one pass per step through the model's :class:`Graph`.

A dense layer keeps its deltas as low-rank factors where those are smaller than its weights, so that the parties share one
product with the received weights. Other layers hold a copy of their parameters per party. Dropout draws the same masks
as the sequential engine.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import final

import numpy as np
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.layerwise.factored_updates import FactoredUpdates
from hansa.learners.torch.accelerators.layerwise.graph import Activation, Dropout, Graph, Layer, Slot
from hansa.learners.torch.accelerators.layerwise.layers import (
    FactoredDense,
    LayerFunction,
    StackedLayer,
    StackedSGD,
    normalize,
)
from hansa.learners.torch.accelerators.layerwise.low_rank import Coefficients, Step, compute_loss_and_grad
from hansa.learners.torch.accelerators.layerwise.minibatches import PaddedBatches
from hansa.learners.torch.global_rng import seed_from
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.model.module import CachedModule


def is_factored(graph: Graph, layer: Layer, examples: int) -> bool:
    """Return whether ``layer`` is dense, and its factors for this many examples are smaller than its weights."""
    if not isinstance(layer.module, nn.Linear) or len(graph.inputs[layer].shape) != 1:
        return False
    return examples * sum(layer.weight.shape) <= math.prod(layer.weight.shape)


def count_working_elements(graph: Graph, batch: int, examples: int) -> int:
    """Return the elements per party of the largest tensor that every step reads or writes."""
    stacked = [slot for slot in graph.inputs if isinstance(slot, Layer) and not is_factored(graph, slot, examples)]
    return max([batch * graph.width, *(math.prod(layer.weight.shape) for layer in stacked)])


@final
class DropoutMasks:
    """Each party's stream of dropout masks.

    PyTorch fills a mask in the memory order of its input, so the masks follow the layouts in the plain module. Those
    depend on the layout of the party's features.
    """

    def __init__(self, graph: Graph, cached: CachedModule, datas: Sequence[Examples], rngs: Sequence[Key]) -> None:
        self._streams: list[tuple[torch.Generator, Mapping[Slot, Activation]]] = []
        if not any(isinstance(slot, Dropout) for slot in graph.inputs):
            return

        for data, rng in zip(datas, rngs, strict=True):
            x, _ = data.base
            key = tuple(np.argsort(x.strides[1:]).tolist())  # the memory order of an example's axes
            if key not in graph.inputs_by_layout:
                two_examples = np.ones_like(x[[0, 0]])  # in the memory order of this party's features
                graph.inputs_by_layout[key] = graph.probe(cached.features(two_examples).to(graph.dtype))
            generator = torch.Generator().manual_seed(seed_from(rng.child("torch")))
            self._streams.append((generator, graph.inputs_by_layout[key]))

    def draw(self, dropout: Dropout, x: torch.Tensor, sizes: Sequence[int]) -> torch.Tensor:
        """Return the scaled mask for ``x``, in which party ``p`` has ``sizes[p]`` examples before its padding."""
        # Channel dropout draws one value for each example and channel, in contiguous memory.
        mask = x.new_zeros((*x.shape[:2], 1, 1)) if dropout.drops_channels else torch.zeros_like(x)
        for rows, size, (generator, inputs) in zip(mask.chunk(len(sizes)), sizes, self._streams, strict=True):
            memory_order = range(mask.ndim) if dropout.drops_channels else inputs[dropout].axes
            drawn = torch.empty_permuted((size, *mask.shape[1:]), list(memory_order), dtype=x.dtype)
            rows[:size] = drawn.bernoulli_(1.0 - dropout.p, generator=generator)

        return mask.div_(1.0 - dropout.p)


def fit_layerwise(
    graph: Graph,
    loss: Loss,
    sgd: SGD,
    start: torch.Tensor,
    works: Sequence[LocalWork],
    data: PaddedBatches,
    masks: DropoutMasks,
) -> tuple[FactoredUpdates, list[float]]:
    """Train each party from ``start``; return their deltas and their mean training losses."""
    coefficients = Coefficients(sgd, works, data, start)
    parties = data.parties
    examples = sum(data.widths)
    proximal = start.new_tensor(coefficients.proximal)[:, None] if any(coefficients.proximal) else None
    optimizer = StackedSGD(sgd, proximal)

    layers = _make_layers(graph, start, parties, examples, optimizer)

    # The layers' parameters are outside autograd. A scalar anchor stands in for them, so that autograd visits each layer.
    anchors = {slot: start.new_zeros((), requires_grad=True) for slot in layers}

    def train_step(index: int, step: Step) -> torch.Tensor:
        """Run one SGD step of all parties; return each example's loss, shape (parties, examples)."""

        def apply(slot: Slot, x: torch.Tensor) -> torch.Tensor:
            if isinstance(slot, Dropout):
                return x * masks.draw(slot, x, data.sizes[:, index].tolist())
            output: torch.Tensor = LayerFunction.apply(normalize(slot.module, x), anchors[slot], layers[slot], step)
            return output

        x, y = data.batch(index)
        output = torch.unflatten(graph.run(x.flatten(0, 1), apply), 0, (parties, -1))
        losses, grad = compute_loss_and_grad(loss, output.detach(), y, step.example_weights)

        # Asking for the anchors' gradients runs each layer's backward pass, which takes its SGD step. The objective is
        # a scalar, because passing grad_outputs makes torch import SymPy, which takes about a second.
        torch.autograd.grad((output * grad).sum(), list(anchors.values()))
        return losses

    losses = []
    for index in range(data.steps):
        # Plain SGD needs no rates here, because the step's example weights already include them.
        optimizer.rates = None if coefficients.is_plain else start.new_tensor(data.rates[:, index, None])
        losses.append(train_step(index, coefficients.advance(index)))

    factored = []
    stacked = []
    for layer in layers.values():
        if isinstance(layer, FactoredDense):
            factored.append(layer.factors)
        else:
            stacked += [(parameter.offset, parameter.compute_deltas()) for parameter in layer.parameters]

    updates = coefficients.make_updates(factored, stacked)
    return updates, data.average_losses(torch.cat(losses, 1).cpu().numpy())


def _make_layers(
    graph: Graph, start: torch.Tensor, parties: int, examples: int, optimizer: StackedSGD
) -> dict[Slot, FactoredDense | StackedLayer]:
    """Create the training state of each layer with parameters; ``examples`` counts a party's over all steps."""
    layers: dict[Slot, FactoredDense | StackedLayer] = {}
    for slot in graph.inputs:
        if not isinstance(slot, Layer):
            continue
        if is_factored(graph, slot, examples):
            layers[slot] = FactoredDense(slot, start, parties, examples)
        else:
            layers[slot] = StackedLayer(slot, start, parties, optimizer)

    return layers
