"""ResNet-18 and ResNet-50, with torchvision's architecture and initialization.

No operation works in place, because Opacus rejects that. The script on nodes gets a copy of this file, so it imports only
torch.

Source: He et al., "Deep Residual Learning for Image Recognition", CVPR 2016. As in torchvision, a bottleneck has its
stride in the 3 x 3 convolution.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import nn
from torch.nn import functional as F

Norm = Callable[[int], nn.Module]


class Block(nn.Module):
    """A residual block: two 3 x 3 convolutions, or a bottleneck that ends with four times its ``width``."""

    def __init__(self, inputs: int, width: int, stride: int, norm: Norm, is_bottleneck: bool) -> None:
        super().__init__()
        if is_bottleneck:
            self.outputs = 4 * width
            self.residual = nn.Sequential(
                *_convolve(inputs, width, 1, 1, norm),
                nn.ReLU(),
                *_convolve(width, width, 3, stride, norm),
                nn.ReLU(),
                *_convolve(width, self.outputs, 1, 1, norm),
            )
        else:
            self.outputs = width
            self.residual = nn.Sequential(
                *_convolve(inputs, width, 3, stride, norm),
                nn.ReLU(),
                *_convolve(width, width, 3, 1, norm),
            )

        self.shortcut = nn.Sequential()
        if stride != 1 or inputs != self.outputs:
            self.shortcut.extend(_convolve(inputs, self.outputs, 1, stride, norm))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return F.relu(self.residual(x) + self.shortcut(x))


def resnet18(classes: int, norm: Norm = nn.BatchNorm2d) -> nn.Module:
    """Return a ResNet-18, which has 11,689,512 parameters for 1,000 classes."""
    return _build((2, 2, 2, 2), classes, norm, width=64, is_bottleneck=False)


def resnet50(classes: int, width: int = 64) -> nn.Module:
    """Return a ResNet-50, which has 25,557,032 parameters for 1,000 classes at the usual ``width``."""
    return _build((3, 4, 6, 3), classes, nn.BatchNorm2d, width, is_bottleneck=True)


def _build(depths: Sequence[int], classes: int, norm: Norm, width: int, is_bottleneck: bool) -> nn.Module:
    layers = [*_convolve(3, width, 7, 2, norm), nn.ReLU(), nn.MaxPool2d(3, stride=2, padding=1)]

    channels = width
    for stage, depth in enumerate(depths):
        for position in range(depth):
            stride = 2 if stage > 0 and position == 0 else 1
            block = Block(channels, width * 2**stage, stride, norm, is_bottleneck)
            layers.append(block)
            channels = block.outputs

    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, classes))


def _convolve(inputs: int, outputs: int, kernel: int, stride: int, norm: Norm) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    return [convolution, norm(outputs)]
