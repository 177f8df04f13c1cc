"""Two-dimensional convolutions for a group of parties, each with its own weights.

Images have the shape (parties * examples, channels, height, width), with the channels last in memory, where PyTorch pools
about ten times faster. Weights have the shape (parties, outputs, channels, height, width), or a first axis of 1 while the
parties share them.

Only the backward pass uses Winograd's algorithm. It is linear, whereas in the forward pass the rounding errors would
break the exact zeros and ties that decide the gradients of ReLU and max pooling.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias, final

import torch
import torch.nn.functional as F

from hansa.learners.torch.accelerators.layerwise import winograd

Backward: TypeAlias = Callable[[torch.Tensor], tuple[torch.Tensor | None, torch.Tensor]]
"""Maps the output's gradient to the input's, if it is needed, and to each party's weight gradient."""

_MAX_PATCH_ELEMENTS = 2**15
"""Up to this size of a party's image patches, one batched product with them beats a convolution call per party."""


@final
@dataclass(frozen=True)
class Convolution:
    """The geometry of an ``nn.Conv2d`` with zero padding and one group."""

    stride: tuple[int, ...]
    padding: tuple[int, ...]
    dilation: tuple[int, ...]

    def forward(
        self, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, parties: int, needs_input_grad: bool
    ) -> tuple[torch.Tensor, Backward]:
        """Return the output, and the function for its backward pass; ``bias`` has the shape (parties or 1, outputs)."""
        patch_elements = x.numel() // parties * weight.shape[3] * weight.shape[4]
        if patch_elements <= _MAX_PATCH_ELEMENTS and not needs_input_grad and self.dilation == (1, 1):
            return self._multiply_patches(x, weight, bias, parties)

        x = x.contiguous(memory_format=torch.channels_last)

        # One convolution runs for each set of weights: a single one while the parties share them.
        outputs = []
        for party, images in enumerate(x.chunk(len(weight))):
            party_bias = None if bias is None else bias[party]
            outputs.append(F.conv2d(images, weight[party], party_bias, self.stride, self.padding, self.dilation))

        def backward(grad: torch.Tensor) -> tuple[torch.Tensor | None, torch.Tensor]:
            if self.stride == self.dilation == (1, 1) and winograd.is_faster(grad.shape, weight.shape, parties):
                return winograd.backward(grad, x, weight, self.padding, parties, needs_input_grad)
            return self._backward_by_party(grad, x, weight, parties, needs_input_grad)

        return _concatenate(outputs), backward

    def _backward_by_party(
        self, grad: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, parties: int, needs_input_grad: bool
    ) -> tuple[torch.Tensor | None, torch.Tensor]:
        """Return the input's gradient, if it is needed, and each party's weight gradient, by PyTorch's own kernel."""
        # The weight gradients need a call per party. With shared weights, one call gives all input gradients.
        is_shared = len(weight) < parties
        input_by_party = needs_input_grad and not is_shared
        blocks = zip(grad.chunk(parties), x.chunk(parties), weight.expand(parties, -1, -1, -1, -1), strict=True)
        gradients = [self._differentiate(*block, for_input=input_by_party, for_weight=True) for block in blocks]
        input_grads, weight_grads = zip(*gradients, strict=True)

        input_grad = None
        if input_by_party:
            input_grad = _concatenate(input_grads)
        elif needs_input_grad:
            input_grad, _ = self._differentiate(grad, x, weight[0], for_input=True, for_weight=False)

        return input_grad, torch.stack(weight_grads).contiguous()

    def _differentiate(
        self, grad: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, *, for_input: bool, for_weight: bool
    ) -> Sequence[torch.Tensor]:
        """Return the gradients of ``x`` and ``weight`` in one plain convolution, each None unless it is requested."""
        grads: Sequence[torch.Tensor] = torch.ops.aten.convolution_backward.default(
            grad,
            x,
            weight,
            None,  # bias_sizes
            self.stride,
            self.padding,
            self.dilation,
            False,  # transposed
            (0, 0),  # output_padding
            1,  # groups
            (for_input, for_weight, False),  # which gradients to compute: the input's, the weight's and the bias's
        )
        return grads[:2]

    def _multiply_patches(
        self, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, parties: int
    ) -> tuple[torch.Tensor, Backward]:
        """Convolve by im2col: one matrix product per party with the patches of its images."""
        top, left = self.padding
        outputs, channels, kernel_rows, kernel_columns = weight.shape[1:]
        padded = F.pad(x, (left, left, top, top)) if top or left else x

        # The shape is (images, channels, rows, columns, kernel rows, kernel columns).
        windows = padded.contiguous().unfold(2, kernel_rows, self.stride[0]).unfold(3, kernel_columns, self.stride[1])
        rows, columns = windows.shape[2:4]

        # The shape is (parties, channels, kernel rows, kernel columns, examples, rows, columns).
        by_party = torch.unflatten(windows, 0, (parties, -1)).permute(0, 2, 5, 6, 1, 3, 4)

        # The shape is (parties, channels * kernel rows * kernel columns, examples * rows * columns).
        patches = by_party.flatten(4).flatten(1, 3)

        matrices = weight.flatten(2).mT.expand(parties, -1, -1)
        output = torch.bmm(patches.mT, matrices) if bias is None else torch.baddbmm(bias[:, None], patches.mT, matrices)

        def backward(grad: torch.Tensor) -> tuple[None, torch.Tensor]:
            pixels = grad.permute(0, 2, 3, 1).reshape(parties, -1, outputs)
            return None, torch.bmm(patches, pixels).mT.reshape(parties, outputs, channels, kernel_rows, kernel_columns)

        return output.view(len(x), rows, columns, outputs).permute(0, 3, 1, 2), backward


def _concatenate(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(list(tensors))
