"""Settings of FedAvg with one local epoch, on random data of the right shape."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

import hansa as hs
from bench.figure import Size
from bench.gpu import models
from bench.gpu.clock import find_device
from hansa.data import FederatedData

IMAGE: Final = (3, 32, 32)


@dataclass(frozen=True)
class Workload:
    """A model, its clients and its local training. The data is generated on first use, and then kept.

    Args:
        model: the module factory.
        shape: the shape of an example.
        classes: the number of classes.
        clients, cohort: the clients in all, and in a round.
        examples: a client's examples; with ``spread``, their median.
        batch, rate: the batch size and the learning rate.
        vocabulary: the number of tokens, if the features are tokens.
        spread: the standard deviation of the logarithm of the clients' sizes.
        adamw: whether the clients use AdamW instead of SGD.
    """

    model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    classes: int
    clients: int
    examples: int
    cohort: int
    batch: int
    rate: float = 0.02
    vocabulary: int = 0
    spread: float = 0.0
    adamw: bool = False

    def sized(self, size: Size) -> Workload:
        """Return this workload, or a tiny one."""
        if size.quick:
            return replace(self, clients=min(self.clients, 4), cohort=min(self.cohort, 3), examples=4, batch=2)
        return self

    @cached_property
    def sizes(self) -> list[int]:
        """Each client's number of examples."""
        factors = np.random.default_rng(0).lognormal(sigma=self.spread, size=self.clients)
        return [max(1, round(self.examples * factor)) for factor in factors]

    @cached_property
    def tensors(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The features and labels of one client after another, on the host."""
        # A GPU draws the numbers much faster than the host.
        device = find_device()
        generator = torch.Generator(device).manual_seed(0)
        count = sum(self.sizes)

        if self.vocabulary:
            x = torch.randint(self.vocabulary, (count, *self.shape), generator=generator, device=device)
        else:
            x = torch.randn((count, *self.shape), generator=generator, device=device)
        y = torch.randint(self.classes, (count,), generator=generator, device=device)
        return x.cpu(), y.cpu()

    @cached_property
    def data(self) -> FederatedData:
        """The clients' data for Hansa, without test examples."""
        clients = self.split(torch.device("cpu"))
        parties = {f"client-{number}": (x.numpy(), y.numpy()) for number, (x, y) in enumerate(clients)}
        return hs.data.from_parties(parties, test=0.0)

    def split(self, device: torch.device) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each client's features and labels on a device."""
        x, y = self.tensors
        return list(zip(x.to(device).split(self.sizes), y.to(device).split(self.sizes), strict=True))

    def make_optimizer(self, parameters: Iterable[nn.Parameter], lr: float) -> torch.optim.Optimizer:
        """Return the local optimizer of a reference."""
        if self.adamw:
            return torch.optim.AdamW(parameters, lr)
        return torch.optim.SGD(parameters, lr)

    def warm_up(self) -> None:
        """Generate the data and take a step, so that the first contender does not pay for loading the kernels."""
        device = find_device()
        x, y = self.tensors
        module = self.model().to(device)
        optimizer = self.make_optimizer(module.parameters(), self.rate)

        F.cross_entropy(module(x[: self.batch].to(device)), y[: self.batch].to(device)).backward()
        optimizer.step()


WORKLOADS: Final = {
    "cifar-cnn": Workload(models.cifar_cnn, IMAGE, 10, clients=1000, examples=50, cohort=50, batch=10),
    "femnist-cnn": Workload(models.femnist_cnn, (1, 28, 28), 62, clients=200, examples=200, cohort=20, batch=20),
    "resnet-gn": Workload(models.resnet_group_norm, IMAGE, 100, clients=200, examples=100, cohort=20, batch=20),
    "lstm": Workload(
        models.CharacterLSTM,
        (80,),
        models.CHARACTERS,
        clients=200,
        examples=100,
        cohort=20,
        batch=10,
        vocabulary=models.CHARACTERS,
    ),
    "resnet-bn-silos": Workload(models.resnet_batch_norm, IMAGE, 10, clients=8, examples=1280, cohort=8, batch=64),
    # This one shows whether the speed carries over to other models, so nothing may be tuned on it.
    "transformer": Workload(
        models.TextTransformer,
        (models.TEXT_LENGTH,),
        4,
        clients=500,
        examples=40,
        cohort=50,
        batch=16,
        rate=0.001,
        vocabulary=models.WORDS,
        spread=0.6,
        adamw=True,
    ),
}
