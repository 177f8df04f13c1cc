"""Tiny networks for examples of shape (3, 2) and two classes.

They are smooth, because at a kink such as ReLU's, a rounding error could change a gradient by much more than itself.
"""

from functools import partial

import torch
from torch import nn
from torch.nn import functional as F

REJECTED_BY_CUDNN = []


class Recurrent(nn.Module):
    """Notes where cuDNN would fail, which has no backward pass for a recurrent layer in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.rnn = nn.RNN(2, 4, batch_first=True)
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        states, _ = self.rnn(x)
        if states.requires_grad and not states.is_cpu and not self.training and torch.backends.cudnn.enabled:
            states.register_hook(REJECTED_BY_CUDNN.append)
        return self.head(states[:, -1])


class NamesDevice(nn.Module):
    """Makes its first state on the program's device, as many recurrent networks do."""

    def __init__(self, device, is_lazy=False):
        super().__init__()
        self.place = device
        self.cell = nn.LazyLinear(4) if is_lazy else nn.Linear(6, 4)
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        state = torch.zeros(len(x), 4).to(self.place)
        for step in x.unbind(1):
            state = self.cell(torch.cat([step, state], 1)).tanh()
        return self.head(state)

    def training_step(self, batch, index):
        return F.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def dense(outputs=2):
    return nn.Sequential(nn.Flatten(), nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, outputs))


def convolutional(normalization):
    features = [nn.Unflatten(1, (1, 3)), nn.Conv2d(1, 8, 3, padding=1), normalization(8), nn.Tanh()]
    return nn.Sequential(*features, nn.Conv2d(8, 8, 2), nn.AvgPool2d((2, 1)), nn.Flatten(), nn.Linear(8, 2))


def with_group_norm():
    return convolutional(partial(nn.GroupNorm, 2))


def with_batch_norm():
    return convolutional(nn.BatchNorm2d)


def with_dropout():
    return nn.Sequential(nn.Dropout(), dense())


class Gated(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.rnn = kind(2, 8, num_layers=2, batch_first=True)
        self.head = nn.Linear(8, 2)

    def forward(self, x):
        states, _ = self.rnn(x)
        return self.head(states[:, -1])


def with_attention():
    """A head has 8 dimensions, since a GPU's fused attention kernels take no smaller ones."""
    layer = nn.TransformerEncoderLayer(16, 2, 16, dropout=0.0, activation="gelu", batch_first=True)
    return nn.Sequential(nn.Linear(2, 16), layer, nn.Flatten(), nn.Linear(48, 2))


class Adapted(nn.Module):
    """A linear classifier with an adapter under ``peft``'s parameter names."""

    def __init__(self, exchanges_base=False):
        super().__init__()
        base = nn.Linear(6, 2).requires_grad_(exchanges_base)
        adapter = {"lora_A": nn.Linear(6, 2, bias=False), "lora_B": nn.Linear(2, 2, bias=False)}
        self.layer = nn.ModuleDict({"base_layer": base, **adapter})
        nn.init.zeros_(self.layer["lora_B"].weight)

    def forward(self, x):
        x = x.flatten(1)
        return self.layer["base_layer"](x) + self.layer["lora_B"](self.layer["lora_A"](x))


NETWORKS = {
    "mlp": dense,
    "group_norm": with_group_norm,
    "batch_norm": with_batch_norm,
    "lstm": partial(Gated, nn.LSTM),
    "gru": partial(Gated, nn.GRU),
    "attention": with_attention,
}
"""The networks that draw no random numbers in training."""
