"""The workload shared by the throughput benchmarks.

FedAvg over 1,000 clients with 18 of scikit-learn's digits each: 100 clients per round, one epoch in batches of 10 and
8, SGD at 0.05, no evaluation. The three models have 650, 98,950 and 1,606,390 parameters.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

import hansa as hs
from bench.figure import Size
from hansa.artifacts.records import Tracker
from hansa.data import FederatedData
from hansa.learners.torch import Torch

EngineName = Literal["auto", "sequential", "layerwise", "batched"]

CLIENTS = 1000
EXAMPLES = 18
BATCH = 10
RATE = 0.05
COHORT = 100
NO_EVALUATION = hs.Evaluation(every=0, parties=0)


def logistic() -> nn.Module:
    """Return a softmax regression of 650 parameters."""
    return nn.Linear(64, 10)


def cnn() -> nn.Module:
    """Return a network of 98,950 parameters: convolutions of 16 and 32 channels, a pool, a dense layer of 180."""
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(512, 180),
        nn.ReLU(),
        nn.Linear(180, 10),
    )


def mlp() -> nn.Module:
    """Return a network of 1,606,390 parameters: two hidden layers of 1230."""
    return nn.Sequential(nn.Linear(64, 1230), nn.ReLU(), nn.Linear(1230, 1230), nn.ReLU(), nn.Linear(1230, 10))


@dataclass(frozen=True)
class Case:
    """A model, and how many rounds to time.

    Args:
        name: the last part of the suite's name.
        model: the module factory.
        block: Hansa's rounds per block.
        reference: the baseline's rounds per block.
        blocks: the number of blocks of each.
        warm: warm-up rounds.
        engine: the engine of Hansa's learner.
    """

    name: str
    model: Callable[[], nn.Module]
    block: int
    reference: int
    blocks: int
    warm: int
    engine: EngineName = "auto"

    def sized(self, size: Size) -> Case:
        """Return this case, or a tiny one."""
        return Case(self.name, self.model, 1, 1, 2, 1) if size.quick else self

    @property
    def rounds(self) -> int:
        """Hansa's total number of rounds."""
        return self.warm + self.block * self.blocks


CASES = {
    "logistic": Case("logistic", logistic, block=50, reference=10, blocks=15, warm=50),
    "cnn": Case("cnn", cnn, block=5, reference=2, blocks=15, warm=3),
    "mlp": Case("mlp", mlp, block=3, reference=2, blocks=9, warm=2),
}


# For suites that run a case several times.
SHORT = {
    "logistic": replace(CASES["logistic"], block=50, blocks=6, warm=50),
    "cnn": replace(CASES["cnn"], block=4, blocks=5, warm=4),
    "mlp": replace(CASES["mlp"], block=3, blocks=3, warm=3),
}


def digits(parties: int = CLIENTS) -> FederatedData:
    """Return the parties' data: all training rows, none held out."""
    return hs.data.load("sklearn:digits").partition(hs.data.IID(examples=EXAMPLES), parties=parties, seed=0, test=0.0)


def plan(
    model: Callable[[], nn.Module],
    rounds: int,
    cohort: int = COHORT,
    engine: EngineName = "auto",
    adam: hs.Adam | None = None,
) -> hs.Plan:
    """Return the workload's FedAvg plan; with ``adam``, the clients use that optimizer instead of SGD."""
    return hs.Plan(
        protocol=hs.FedAvg(rounds=rounds, cohort=cohort, evaluation=NO_EVALUATION),
        learner=Torch(model=model, optimizer=adam or hs.SGD(RATE), batch_size=BATCH, epochs=1, engine=engine),
        aggregation=hs.mean(),
    )


def run_simulation(plan: hs.Plan, data: FederatedData, *trackers: Tracker, **settings: Any) -> hs.Run:
    """Simulate a plan, and raise if it does not complete."""
    return hs.simulate(plan, data, seed=0, trackers=trackers, **settings)


def use_one_thread() -> None:
    """Limit PyTorch to one thread; runs limit BLAS themselves."""
    torch.set_num_threads(1)


def install_dir() -> Path:
    """Return the folder for the suites' installations: ``.bench`` in the checkout, or ``HANSA_BENCH_DIR``."""
    return Path(os.environ.get("HANSA_BENCH_DIR") or Path(__file__).resolve().parent.parent / ".bench")
