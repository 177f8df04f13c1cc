"""The PyTorch models for digits that FedBN and the LoRA algorithms need."""

import torch
from torch import nn

RANK = 8


def make_normalized():
    return nn.Sequential(nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))


class Adapted(nn.Module):
    """A frozen linear classifier that knows nothing, with an adapter under ``peft``'s parameter names."""

    def __init__(self):
        super().__init__()
        self.layer = nn.ModuleDict(
            {
                "base_layer": nn.Linear(64, 10).requires_grad_(False),
                "lora_A": nn.Linear(64, RANK, bias=False),
                "lora_B": nn.Linear(RANK, 10, bias=False),
            }
        )
        nn.init.zeros_(self.layer["lora_B"].weight)

    def forward(self, x: torch.Tensor):
        return self.layer["base_layer"](x) + 2 * self.layer["lora_B"](self.layer["lora_A"](x))


def make_mergeable():
    """Return the same model with a base that is exchanged, so that the server can merge an adapter into it."""
    return Adapted().requires_grad_(True)
