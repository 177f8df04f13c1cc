"""FedAvg with five clients and a CNN with BatchNorm, against a plain PyTorch loop. Both use one thread, and CPU time."""

from __future__ import annotations

from statistics import median
from time import process_time
from typing import Any, Final

import numpy as np
import torch
from torch import nn

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Figure, Figures, Size
from hansa.core.tensor import Array

_CLIENTS: Final = 5
_BATCH: Final = 32
_RATE: Final = 0.01


def make_model() -> nn.Module:
    """Return a CNN of two blocks for images of 3 x 32 x 32."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 8 * 8, 10))


def measure(size: Size) -> Figures:
    """Return the throughput at the defaults, and with the memory format of the plain loop."""
    generator = np.random.default_rng(0)
    images = size.of(4, 1) * _BATCH
    sites = {
        f"site-{index}": (generator.random((images, 3, 32, 32), np.float32), generator.integers(0, 10, images))
        for index in range(_CLIENTS)
    }

    return [
        _compare("learners/convolutions", sites, size),
        _compare("learners/convolutions/contiguous", sites, size, channels_last=False),
    ]


def _compare(name: str, sites: dict[str, tuple[Array, Array]], size: Size, **settings: Any) -> Figure:
    """Alternate between a round of Hansa and one of the plain loop."""
    model = make_model()
    plain_seconds = []

    def time_plain_round() -> None:
        start = process_time()
        _run_plain_round(model, sites)
        plain_seconds.append(process_time() - start)

    timer = BlockTimer(rounds=1, warm=1, between=time_plain_round)
    learner = hs.learners.Torch(model=make_model, optimizer=hs.SGD(_RATE), batch_size=_BATCH, **settings)
    protocol = hs.FedAvg(rounds=size.of(12, 2), evaluation=hs.Evaluation(parties=0))
    plan = hs.Plan(protocol, learner, hs.mean())
    data = hs.data.from_parties(sites, test=0)
    hs.simulate(plan, data, trackers=[timer], workers=1, threads=1, progress=False)

    plain_rate = _CLIENTS / median(plain_seconds[1:])
    return Figure(name, _CLIENTS / timer.seconds_per_round, "updates/s", "plain PyTorch loop", plain_rate)


def _run_plain_round(model: nn.Module, sites: dict[str, tuple[Array, Array]]) -> None:
    """Train each client from ``model``, and load the mean of the results into it."""
    start = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    mean = {name: torch.zeros(tensor.shape) for name, tensor in start.items()}

    for features, labels in sites.values():
        x = torch.from_numpy(features)
        y = torch.from_numpy(labels)
        model.load_state_dict(start)
        optimizer = torch.optim.SGD(model.parameters(), _RATE)

        for rows in torch.randperm(len(x)).chunk(len(x) // _BATCH):
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(x[rows]), y[rows]))
            optimizer.step()

        for name, tensor in model.state_dict().items():
            mean[name] += tensor / len(sites)

    model.load_state_dict(mean)
