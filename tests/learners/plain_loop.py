"""A plain PyTorch loop and the cases that are compared with it, both in mixed precision and on the second device."""

from functools import partial

import numpy as np
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import hansa as hs
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch

RANDOM = np.random.default_rng(0)
BATCHES = [(torch.tensor(RANDOM.normal(size=(6, 3, 2, 2)).astype("float32")), torch.arange(6) % 2) for _ in range(5)]
SEEN = []


class Mixed(nn.Module):
    """Has what a flat buffer or ``autograd.grad`` would spoil."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.odd = nn.Parameter(torch.ones(1))
        self.convolution = nn.Conv2d(3, 3, 2, bias=False)
        self.convolution.weight.data = self.convolution.weight.data.contiguous(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(3)
        self.hidden = nn.Linear(3, 3)
        self.shared = nn.Parameter(0.2 * torch.randn(2, 3))
        self.offset = nn.Parameter(torch.zeros(2, 3))
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, x):
        SEEN.append(self)
        x = self.norm(self.convolution(x).flatten(1)) * self.odd
        x = checkpoint(self.hidden, x, use_reentrant=True) if x.requires_grad else self.hidden(x)
        return nn.functional.linear(x.tanh(), self.shared + self.offset)


def train_plainly(batches, make_optimizer, dtype, *, scale=65536.0, clip=None, proximal=0.0, loss=None):
    model = Mixed()
    start = [parameter.detach().clone() for parameter in model.parameters()]
    optimizer = make_optimizer(model.parameters())
    scaler = torch.amp.GradScaler("cpu", scale, enabled=dtype == torch.float16)
    for x, y in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            value = (loss or nn.functional.cross_entropy)(model(x).float(), y)
        if proximal:
            value = value + proximal / 2 * sum(
                (p - s).square().sum() for p, s in zip(model.parameters(), start, strict=True)
            )

        scaler.scale(value).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
    return model.state_dict(), scaler


def assert_trains_to(expected, learner, batches=BATCHES, work=None, tolerance=1e-6):
    data = LocalData(lambda: list(batches))
    params = learner.init(Key.root(0), data)
    SEEN.clear()
    trained = params + learner.fit(params, data, work or LocalWork(), Key.root(0)).delta.array
    for name in trained.layout.names:
        np.testing.assert_allclose(trained[name], expected[name], atol=tolerance, err_msg=name)


OPTIMIZERS = {
    "nesterov": (
        hs.SGD(0.1, momentum=0.9, nesterov=True, weight_decay=0.1),
        partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.1),
    ),
    "adam": (hs.Adam(0.01, weight_decay=0.1), partial(torch.optim.Adam, lr=0.01, weight_decay=0.1)),
    "adamw": (hs.AdamW(0.01), partial(torch.optim.AdamW, lr=0.01)),
}


def assert_equals_plain_loop(optimizer, dtype, **settings):
    own, plain = OPTIMIZERS[optimizer]
    expected, scaler = train_plainly(BATCHES, plain, dtype, clip=0.5)
    assert dtype != torch.float16 or scaler.get_scale() == 65536

    assert_trains_to(expected, Torch(model=Mixed, optimizer=own, max_grad_norm=0.5, **settings))

    module = SEEN[-1]
    assert module.convolution.weight.is_contiguous(memory_format=torch.channels_last)
    assert not any(parameter.data_ptr() % 16 or parameter.grad is not None for parameter in module.parameters())


def dense():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


SETTINGS = [
    (hs.FedAvg, {"optimizer": hs.Adam(0.01), "keep_optimizer": True, "unfreeze_at_round": {"0": 2}}),
    (hs.FedAvg, {"optimizer": hs.SGD(0.1, momentum=0.9), "keep_optimizer": True}),
    (hs.FedAvg, {"optimizer": hs.AdamW(0.01), "layer_lr_scales": {"0": 0.3}, "accumulate_grad_batches": 2}),
    (hs.horizontal.Scaffold, {}),
    (hs.horizontal.FedSAM, {}),
    (hs.horizontal.MOON, {}),
]


def train_dense(protocol, rows=40, **settings):
    """Return the weights after three rounds."""
    x = np.random.default_rng(1).normal(size=(rows, 4)).astype("float32")
    data = hs.data.arrays(x, (x[:, 0] > 0).astype("int64")).partition(hs.data.IID(), parties=2)

    plan = hs.Plan(protocol(rounds=3, cohort=2), Torch(model=dense, batch_size=4, **settings))
    return hs.simulate(plan, data, workers=1, progress=False).params.flat
