"""The bucketing paper's CNN, with gradients batched over clients.

The authors' code restores its random state after each gradient, so every batch of every client uses the same dropout
masks. This network does the same.
"""

from __future__ import annotations

import ctypes
import shutil
import subprocess
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch
from torch import nn
from torch.nn import functional

SOURCE: Final = Path(__file__).with_suffix(".c")


class Network(nn.Module):
    """The paper's network, with 1,199,882 parameters at 32 channels.

    Args:
        channels: of the first convolution.
        batch: the examples of a party's batch.
    """

    def __init__(self, channels: int, batch: int) -> None:
        nn.Module.__init__(self)
        self.first = nn.Conv2d(1, channels, 3)
        self.second = nn.Conv2d(channels, 2 * channels, 3)
        self.hidden = nn.Linear(288 * channels, 4 * channels)
        self.last = nn.Linear(4 * channels, 10)
        self.channel_mask = functional.dropout(torch.ones(batch, 2 * channels), 0.25)
        self.unit_mask = functional.dropout(torch.ones(batch, 4 * channels), 0.5)

    def forward(self, x: Any) -> Any:
        features = functional.max_pool2d(self.second(self.first(x).relu()), 2).permute(0, 2, 3, 1)
        features = features * self.channel_mask[:, None, None] if self.training else features
        hidden = self.hidden(features.flatten(1)).relu()
        return self.last(hidden * self.unit_mask if self.training else hidden)


def add_gradients(network: Network, x: Any, y: Any, to: Any, factor: float) -> None:
    """Scale each client's row by ``factor``, and add the gradient of its batch's mean loss.

    Args:
        network: in its original memory layout.
        x, y: the images and labels, shapes (parties, batch, 1, 28, 28) and (parties, batch).
        to: the momentum buffers, shape (parties, parameters).
        factor: the momentum.
    """
    weights = list(network.parameters())
    for images, labels, row in zip(x, y, to, strict=True):
        grads = torch.autograd.grad(functional.cross_entropy(network(images), labels), weights)
        row.mul_(factor).add_(torch.cat([part.flatten() for part in grads]))


@torch.no_grad()
def add_gradients_batched(network: Network, x: Any, y: Any, to: Any, factor: float) -> None:
    """Do the same as :func:`add_gradients`, with one forward pass for all parties and compiled convolutions."""
    parties, batch = y.shape
    code = compile_kernels(len(network.first.weight))
    width = len(network.second.weight)
    assert code is not None
    w1, b1, w2, b2, hidden, _, last, _ = weights = list(network.parameters())
    channel_mask = network.channel_mask.repeat(parties, 1)
    unit_mask = network.unit_mask.repeat(parties, 1)
    inner = torch.empty(parties, batch, 26, 26, width // 2)
    pooled = torch.empty(parties, batch, 12, 12, width)
    argmax = torch.empty(pooled.shape, dtype=torch.uint8)
    code.forward(parties * batch, *_pointers(x, w1, b1, w2, b2, channel_mask, inner, pooled, argmax))
    flat = pooled.flatten(0, 1).flatten(1)
    active = network.hidden(flat).relu() * unit_mask

    grad_output = (network.last(active).softmax(1) - functional.one_hot(y.flatten(), 10)) / batch
    grad_hidden = grad_output @ last * unit_mask * (active > 0)
    grad_pooled = (grad_hidden @ hidden).view(pooled.shape)
    for party, row in enumerate(to):
        rows = slice(party * batch, (party + 1) * batch)
        buffers = [
            part.view(weight.shape)
            for part, weight in zip(row.split([w.numel() for w in weights]), weights, strict=True)
        ]
        conv_grads = [torch.empty_like(weight) for weight in weights[:4]]
        code.backward(
            batch,
            *_pointers(
                x[party], w2, network.channel_mask, inner[party], argmax[party], grad_pooled[party], *conv_grads
            ),
        )
        for buffer, part in zip(buffers, conv_grads, strict=False):
            buffer.mul_(factor).add_(part)

        for weight, bias, grad, inputs in ((*buffers[4:6], grad_hidden, flat), (*buffers[6:], grad_output, active)):
            weight.addmm_(grad[rows].T, inputs[rows], beta=factor)
            bias.mul_(factor).add_(grad[rows].sum(0))


def _pointers(*tensors: Any) -> list[ctypes.c_void_p]:
    assert all(tensor.is_contiguous() for tensor in tensors)
    return [ctypes.c_void_p(tensor.data_ptr()) for tensor in tensors]


@cache
def compile_kernels(channels: int) -> ctypes.CDLL | None:
    """Compile the convolutions; return None without a C compiler, or for an unsupported width."""
    compiler = shutil.which("cc")
    if compiler is None or channels % 8:
        return None

    with TemporaryDirectory() as folder:
        path = f"{folder}/network.so"
        flags = ["-O3", "-march=native", "-shared", "-fPIC", f"-DFIRST={channels}"]
        subprocess.run([compiler, *flags, "-o", path, str(SOURCE)], check=True)
        return ctypes.CDLL(path)
