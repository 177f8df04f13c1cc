"""A plain PyTorch program that trains ResNet-18 on a folder of images: ``python -m bench.learners.image_program ROOT EPOCHS``.

It prints its CPU time and peak memory after each epoch. It does not import Hansa, so that it is a fair baseline.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset


class Block(nn.Module):
    """A basic residual block."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(_convolve(inputs, outputs, 3, stride), nn.ReLU(), _convolve(outputs, outputs, 3, 1))
        self.shortcut = _convolve(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the block's output."""
        return torch.relu(self.body(x) + self.shortcut(x))


class ImageFolder(Dataset[tuple[torch.Tensor, int]]):
    """``ROOT/CLASS/*.jpg`` with numbered classes, flipped at random."""

    def __init__(self, root: str) -> None:
        self.files = sorted(Path(root).glob("*/*.jpg"))

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        with Image.open(self.files[index]) as image:
            x = torch.from_numpy(np.array(image)).permute(2, 0, 1) / 255
        return x.flip(2) if torch.rand(()) < 0.5 else x, int(self.files[index].parent.name)


def _convolve(inputs: int, outputs: int, kernel: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs))


def make_model() -> nn.Module:
    widths = (64, 64, 64, 128, 128, 256, 256, 512, 512)
    stem = _convolve(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
    return nn.Sequential(
        *stem, *map(Block, widths, widths[1:], strict=False), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
    )


def loader(split: str, root: str) -> DataLoader[Any]:
    return DataLoader(ImageFolder(root), 32, shuffle=split == "train")


def train(model: nn.Module, batches: DataLoader[Any]) -> None:
    torch.set_num_threads(1)
    optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
    for x, y in batches:
        loss: Any = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def read_peak_memory(pid: int | str = "self") -> int:
    """Return a process's peak resident memory in bytes."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) << 10


if __name__ == "__main__":
    resnet = make_model()
    for _ in range(int(sys.argv[2])):
        train(resnet, loader("train", sys.argv[1]))
        print(json.dumps([time.process_time(), read_peak_memory()]))
