"""Per-sample gradient clipping for the adapters of a pretrained transformer, in one pass over a batch.

Each trained linear layer gets a view of its weight for each example, and multiplies an example's inputs by that view alone.
The gradient with respect to the views is then the per-sample gradient, and ordinary autograd computes it. An adapter is so
thin that this costs little beside the pass through the frozen base.

Unlike the other methods, this one shows the model several examples at once. It is limited to the models of ``LoRA``, which
run only the code of ``transformers``, and whose examples in a batch have one length. A trial against the loop confirms that
the model does not mix them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final

import torch
from torch import nn

from hansa.learners.torch.engines.per_sample_gradients import Method, Objective, clip_rows
from hansa.learners.torch.losses.probing import Function
from hansa.learners.torch.model.adapted import Adapted, find_labelled_positions
from hansa.learners.torch.model.device_memory import get_total_memory
from hansa.learners.torch.model.module import CachedModule

_MAX_EXAMPLES: Final = 256
_CPU_BYTES: Final = 512 * 2**20
"""The memory of a pass on the CPU. It holds a few hundred tokens of a small model, and more would not be faster."""
_MEMORY_SHARE: Final = 1 / 4
"""A pass's share of an accelerator's memory."""
_ACTIVATIONS_PER_UNIT: Final = 24
"""About how many values a transformer's layer keeps for the backward pass, per token and hidden unit."""


def make_adapter_method(objective: Objective) -> Method | None:
    """Return the method for a model of ``LoRA``; None for another, or if it trains more than linear layers."""
    cached = objective.cached
    if not isinstance(cached.module, Adapted):
        return None

    layers = [layer for layer in cached.module.modules() if type(layer) is nn.Linear and layer.weight.requires_grad]
    owned = {id(parameter) for layer in layers for parameter in layer.parameters()}
    if owned != set(map(id, cached.trained)):
        return None

    # Only a loss over classes is known to ignore the positions without a label.
    ignored_label = objective.loss.ignore_index if objective.loss.kind == "classes" else None
    return Method(partial(_clip_in_passes, layers, ignored_label), _MAX_EXAMPLES)


def _clip_in_passes(
    layers: list[nn.Linear],
    ignored_label: int | None,
    cached: CachedModule,
    example_loss: Function,
    x: torch.Tensor,
    y: torch.Tensor,
    bound: float,
) -> torch.Tensor:
    """Return the sum of the clipped gradients, from as few passes of equal size as fit in the memory."""
    n_passes = -(-len(x) // _count_fitting_examples(cached, length=x.shape[1]))
    total = cached.trained[0].new_zeros(cached.trained_size)
    for tokens, labels in zip(x.tensor_split(n_passes), y.tensor_split(n_passes), strict=True):
        views = {
            parameter: parameter.detach().expand(len(tokens), *parameter.shape).requires_grad_()
            for parameter in cached.trained
        }

        # With gradient checkpointing, the backward pass calls the layers again.
        with _apply_by_example(layers, views):
            loss = _sum_losses(cached.module, example_loss, tokens, labels, ignored_label)
            gradients = torch.autograd.grad(loss, list(views.values()), materialize_grads=True)

        total += clip_rows([gradient.flatten(1) for gradient in gradients], bound)

    return total


def _sum_losses(
    model: nn.Module, example_loss: Function, tokens: torch.Tensor, labels: torch.Tensor, ignored_label: int | None
) -> torch.Tensor:
    """Return the sum of the examples' losses. A language model computes its large output layer only where there are labels."""
    if labels.shape == tokens.shape and ignored_label is not None:
        positions = find_labelled_positions(labels, ignored_label)
        logits = model(tokens, positions)
        labels = labels[:, positions]
    else:
        logits = model(tokens)

    pairs = zip(torch.split(logits, 1), torch.split(labels, 1), strict=True)
    return torch.stack([example_loss(output, target) for output, target in pairs]).sum()


@contextmanager
def _apply_by_example(layers: list[nn.Linear], views: Mapping[torch.Tensor, torch.Tensor]) -> Iterator[None]:
    """Let the layers use each example's view of their parameters, for the duration of the block."""

    def forward(layer: nn.Linear, x: torch.Tensor) -> torch.Tensor:
        weights = views[layer.weight]
        if len(x) != len(weights):
            raise RuntimeError("the first axis of a layer's input is not the batch")

        output = x.reshape(len(x), -1, layer.in_features) @ weights.mT
        if layer.bias is not None:
            output = output + views[layer.bias][:, None]
        return output.reshape(*x.shape[:-1], layer.out_features)

    for layer in layers:
        vars(layer)["forward"] = partial(forward, layer)
    try:
        yield
    finally:
        for layer in layers:
            del vars(layer)["forward"]


def _count_fitting_examples(cached: CachedModule, length: int) -> int:
    """Return how many examples of this many tokens fit in one pass, with their activations, logits and gradients."""
    assert isinstance(cached.module, Adapted)
    config = cached.module.text_config
    activations = _ACTIVATIONS_PER_UNIT * config.hidden_size * config.num_hidden_layers
    example_size = length * (activations + config.vocab_size) + cached.trained_size

    is_cpu = cached.device.type == "cpu"
    memory = _CPU_BYTES if is_cpu else int(_MEMORY_SHARE * get_total_memory(cached.device))
    return max(1, memory // (cached.dtype.itemsize * int(example_size)))
