"""The CIFAR-10 model and hyperparameters of pfl-research's benchmark (Granqvist et al., NeurIPS 2024).

Every framework imports this file, so it needs only torch.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional as F

BATCH = 10
RATE = 0.1


class SimpleCNN(nn.Module):
    """Two convolutions and two dense layers with 1,626,442 parameters, on images of shape (32, 32, 3) from 0 to 255.

    As in pfl-research, the channels are last in memory, which is PyTorch's faster layout on a CPU.
    """

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 32, 3)
        self.conv2 = nn.Conv2d(32, 64, 3)
        self.hidden = nn.Linear(64 * 14 * 14, 128)
        self.head = nn.Linear(128, 10)
        for layer in (self.conv1, self.conv2, self.hidden, self.head):
            nn.init.xavier_uniform_(layer.weight)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        x = (images / 127.5 - 1.0).permute(0, 3, 1, 2)
        x = F.max_pool2d(F.relu(self.conv2(F.relu(self.conv1(x)))), 2)
        x = F.relu(self.hidden(F.dropout(x, 0.25, self.training).flatten(1)))
        logits: torch.Tensor = self.head(F.dropout(x, 0.5, self.training))
        return logits


def load_model(flat: torch.Tensor) -> SimpleCNN:
    """Return the model with a copy of these parameters."""
    model = SimpleCNN()
    nn.utils.vector_to_parameters(flat.clone(), model.parameters())
    return model
