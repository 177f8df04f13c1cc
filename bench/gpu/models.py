"""The models of the simulated workloads, as a user would write them."""

from __future__ import annotations

from functools import partial
from typing import Final

import torch
from torch import nn

from bench.gpu.resnet import resnet18

CHARACTERS: Final = 80
WORDS: Final = 10_000
TEXT_LENGTH: Final = 64


def cifar_cnn() -> nn.Module:
    """Return pfl-research's CIFAR-10 model, with 1,626,442 parameters."""
    return nn.Sequential(
        nn.Conv2d(3, 32, 3),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Dropout(0.25),
        nn.Flatten(),
        nn.Linear(64 * 14 * 14, 128),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(128, 10),
    )


def femnist_cnn() -> nn.Module:
    """Return LEAF's FEMNIST model, with 6,603,710 parameters."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * 7 * 7, 2048),
        nn.ReLU(),
        nn.Linear(2048, 62),
    )


def resnet_group_norm() -> nn.Module:
    """Return the CIFAR-100 model of Reddi et al., "Adaptive Federated Optimization": a ResNet-18 with two groups."""
    return resnet18(100, partial(nn.GroupNorm, 2))


def resnet_batch_norm() -> nn.Module:
    """Return an ordinary ResNet-18 for ten classes."""
    return resnet18(10)


def private_resnet() -> nn.Module:
    """Return a ResNet-18 for ten classes with GroupNorm of 16 groups, which suits DP-SGD."""
    return resnet18(10, partial(nn.GroupNorm, 16))


class CharacterLSTM(nn.Module):
    """LEAF's Shakespeare model: two LSTM layers of 256 units, which predict the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(CHARACTERS, 8)
        self.lstm = nn.LSTM(8, 256, num_layers=2, batch_first=True)
        self.head = nn.Linear(256, CHARACTERS)

    def forward(self, characters: torch.Tensor) -> torch.Tensor:
        states, _ = self.lstm(self.embedding(characters))
        logits: torch.Tensor = self.head(states[:, -1])
        return logits


class TextTransformer(nn.Module):
    """Two encoder layers of width 128 with dropout, which sort a text into four classes."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 128)
        self.positions = nn.Parameter(0.02 * torch.randn(TEXT_LENGTH, 128))
        layer = nn.TransformerEncoderLayer(128, nhead=4, dim_feedforward=512, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, num_layers=2)
        self.head = nn.Linear(128, 4)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        states = self.encoder(self.embedding(words) + self.positions)
        logits: torch.Tensor = self.head(states.mean(1))
        return logits
