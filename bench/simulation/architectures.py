"""simulation/architectures: FedAvg throughput of recurrent, attention and residual models, against :mod:`bench.simulation.loop`.

Each model is also measured against its limit: the round's examples in large batches through one set of weights, which
does the same arithmetic without keeping the clients apart.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from statistics import median
from time import process_time
from typing import Literal

import torch
from torch import nn
from torch.nn import functional as F

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Figure, Figures, Size
from bench.simulation.loop import TightLoop, check_agreement
from bench.work import EXAMPLES, digits, plan, run_simulation, use_one_thread

_LIMIT_BATCH = 225
"""The examples per pass of the limit. A whole round in one batch is slower, because it leaves the CPU cache."""
_ADAM = hs.Adam(0.001, eps=1e-5)
"""The default ``eps`` would turn the rounding error of a zero gradient into a step, and fail the check of agreement."""


class Recurrent(nn.Module):
    """A recurrent layer that reads a digit in 16 steps of four pixels."""

    def __init__(self, layer: type[nn.LSTM | nn.GRU], units: int = 64) -> None:
        super().__init__()
        self.recurrent = layer(4, units, batch_first=True)
        self.head = nn.Linear(units, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        states, _ = self.recurrent(x.view(-1, 16, 4))
        logits: torch.Tensor = self.head(states[:, -1])
        return logits


class Transformer(nn.Module):
    """Two encoder layers of width 64 with four heads, which read a digit as 16 tokens of four pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(4, 64)
        self.positions = nn.Parameter(0.02 * torch.randn(16, 64))
        layer = nn.TransformerEncoderLayer(64, nhead=4, dim_feedforward=128, dropout=0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, num_layers=2)
        self.head = nn.Linear(64, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        tokens = self.embed(x.view(-1, 16, 4)) + self.positions
        logits: torch.Tensor = self.head(self.encoder(tokens).mean(1))
        return logits


class ResidualCNN(nn.Module):
    """A convolution and two residual blocks of 32 channels."""

    def __init__(self, norm: Callable[[int], nn.Module]) -> None:
        super().__init__()

        def convolve(channels: int) -> list[nn.Module]:
            return [nn.Conv2d(channels, 32, 3, padding=1, bias=False), norm(32)]

        self.stem = nn.Sequential(*convolve(1), nn.ReLU())
        self.blocks = nn.ModuleList(nn.Sequential(*convolve(32), nn.ReLU(), *convolve(32)) for _ in range(2))
        self.head = nn.Linear(32, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.stem(x.view(-1, 1, 8, 8))
        for block in self.blocks:
            x = F.relu(x + block(x))
        logits: torch.Tensor = self.head(x.mean((2, 3)))
        return logits


MODELS: dict[str, Callable[[], nn.Module]] = {
    "lstm": partial(Recurrent, nn.LSTM),
    "wide_lstm": partial(Recurrent, nn.LSTM, units=256),
    "gru": partial(Recurrent, nn.GRU),
    "transformer": Transformer,
    "group_norm": partial(ResidualCNN, partial(nn.GroupNorm, 4)),
    "batch_norm": partial(ResidualCNN, nn.BatchNorm2d),
}


def measure(size: Size) -> Figures:
    """Measure each model against the loop and against its limit."""
    use_one_thread()
    names = ["lstm", "transformer", "batch_norm"] if size.quick else list(MODELS)
    figures = [figure for name in names for figure in _measure_model(name, MODELS[name], size)]

    for name in ["transformer"] if size.quick else ["lstm", "transformer"]:
        against_loop, _ = _measure_model(f"{name}/adam", MODELS[name], size, adam=_ADAM)
        figures.append(against_loop)

    # The sequential engine takes every model that cannot be batched. A small model shows its overhead best.
    against_loop, _ = _measure_model("sequential", MODELS["lstm"], size, engine="sequential")
    return [*figures, against_loop]


def _measure_model(
    name: str,
    model: Callable[[], nn.Module],
    size: Size,
    engine: Literal["auto", "sequential"] = "auto",
    adam: hs.Adam | None = None,
) -> Figures:
    """Measure one model, alternating Hansa's rounds with those of the loop and of the limit."""
    data = digits(size.of(1000, 20))
    cohort = size.of(50, 4)
    check_agreement(model, data, cohort=size.of(10, 4), rounds=1, tolerance=1e-4, adam=adam)

    loop = TightLoop(model, data, adam=adam)
    loop_seconds: list[float] = []
    limit_seconds: list[float] = []

    def run_references() -> None:
        start = process_time()
        loop.round(count=cohort)
        middle = process_time()
        _run_shared_round(loop, cohort * EXAMPLES)
        loop_seconds.append(middle - start)
        limit_seconds.append(process_time() - middle)

    timer = BlockTimer(rounds=1, warm=1, between=run_references)
    run_simulation(plan(model, size.of(6, 2), cohort, engine, adam), data, timer)

    suite = f"simulation/architectures/{name}"
    throughput = cohort / timer.seconds_per_round
    return [
        Figure(suite, throughput, "updates/s", "tight PyTorch loop", cohort / median(loop_seconds)),
        Figure(f"{suite}/limit", throughput, "updates/s", "shared weights", cohort / median(limit_seconds)),
    ]


def _run_shared_round(loop: TightLoop, examples: int) -> None:
    """Compute the gradients of as many examples as a round has, in large batches through the loop's module."""
    rows = torch.arange(examples) % len(loop.x)
    for batch in torch.split(rows, _LIMIT_BATCH):
        torch.autograd.grad(F.cross_entropy(loop.module(loop.x[batch]), loop.y[batch]), loop.parameters)
