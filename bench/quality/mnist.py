"""quality/mnist: rounds of FedAvg to a target accuracy on MNIST, with the paper's models and partitions.

100 clients have 600 images each; 10 train per round with batch size 10. *iid* assigns images at random. *shards* sorts
them by label into 200 shards of 300, two per client. The test curve is made monotone by its running maximum, and the
crossing is interpolated between rounds.

The suite runs the 2NN on both partitions at the best learning rates of bench/accuracy.md. For other settings::

    python -m bench.quality.mnist 2nn iid --epochs 1 --rates 0.046 0.1 0.215 --rounds 200

Source: McMahan, Moore, Ramage, Hampson and Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
Decentralized Data", AISTATS 2017, section 3.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Final, Literal

from torch import nn

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.public_data import find_data
from hansa.data.federated import FederatedData

Split = Literal["iid", "shards"]

PARTIES = 100
COHORT = 10
BATCH = 10


def two_nn() -> nn.Sequential:
    """Return the paper's 2NN: 784-200-200-10 with ReLU; 199,210 parameters."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    )


def cnn() -> nn.Sequential:
    """Return the paper's CNN: two 5x5 convolutions of 32 and 64 channels with 2x2 pooling, then 512 units.

    It has 1,663,370 parameters.
    """
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * 7 * 7, 512),
        nn.ReLU(),
        nn.Linear(512, 10),
    )


@dataclass(frozen=True)
class Model:
    """A model of the paper, and the test accuracy that its rounds are counted to."""

    make: Callable[[], nn.Module]
    target: float


MODELS: Final[Mapping[str, Model]] = {"2nn": Model(two_nn, 0.97), "cnn": Model(cnn, 0.99)}

QUOTED: Final[Mapping[tuple[str, Split, int], int]] = {
    ("2nn", "iid", 1): 87,
    ("2nn", "shards", 1): 664,
    ("cnn", "iid", 1): 34,
    ("cnn", "shards", 1): 350,
    ("cnn", "iid", 5): 20,
    ("cnn", "shards", 5): 229,
}
"""Rounds by (model, partition, local epochs) as commonly quoted; not checked against the paper's tables."""


@dataclass(frozen=True)
class Count:
    """The rounds needed to reach the target.

    Args:
        rounds: the interpolated crossing, or None if the target was not reached.
        ran: the rounds that ran.
        best: the run's best test accuracy.
        seconds: the wall time.
    """

    rate: float
    rounds: float | None
    ran: int
    best: float
    seconds: float

    def __str__(self) -> str:
        reached = f"not reached within {self.ran} rounds" if self.rounds is None else f"{self.rounds:.1f} rounds"
        return f"learning rate {self.rate:<7g} {reached}; best accuracy {self.best:.4f}, {self.seconds:.0f} s"


def load_partition(split: Split, *, seed: int = 0) -> FederatedData:
    """Partition the 60,000 training images among 100 clients; the server has the 10,000 test images."""
    path = find_data("mnist", "mnist.npz")
    partitioner = hs.data.IID() if split == "iid" else hs.data.Shards(per_party=2)
    return hs.data.load(f"npz:{path}", shape=(1, 28, 28)).partition(partitioner, parties=PARTIES, seed=seed, test=0)


def plan(model: str, *, rate: float, epochs: int, rounds: int, every: int = 1) -> hs.Plan:
    """Return the plan of FedAvg as in the paper; it ends at the model's target accuracy."""
    return hs.Plan(
        protocol=hs.FedAvg(
            rounds=rounds,
            cohort=COHORT,
            evaluation=hs.Evaluation(every=every, parties=0),
            stop=hs.EarlyStopping(target=MODELS[model].target),
        ),
        learner=hs.learners.Torch(
            model=MODELS[model].make, optimizer=hs.SGD(rate), batch_size=BATCH, epochs=epochs, loss="cross_entropy"
        ),
        aggregation=hs.mean(),
        name=f"{model}, {epochs} local epochs",
    )


def find_crossing(curve: Sequence[tuple[int, float]], target: float) -> float | None:
    """Return the round where the best value so far crosses ``target``, interpolated between the points, or None.

    >>> find_crossing([(0, 0.1), (1, 0.5), (2, 0.4), (3, 0.9)], 0.7)
    2.5
    >>> find_crossing([(0, 0.1), (1, 0.5)], 0.7) is None
    True
    """
    before = 0
    best = float("-inf")
    for round, value in curve:
        if value >= target:
            if best == float("-inf") or value == best:
                return float(round)
            return before + (round - before) * (target - best) / (value - best)
        before = round
        best = max(best, value)

    return None


def count_rounds(
    data: FederatedData,
    model: str,
    *,
    rate: float,
    epochs: int = 1,
    rounds: int = 200,
    every: int = 1,
    seed: int = 0,
    workers: int = 2,
) -> Count:
    """Run until the target, and count the rounds."""
    start = perf_counter()
    settings = plan(model, rate=rate, epochs=epochs, rounds=rounds, every=every)
    run = hs.simulate(settings, data, seed=seed, workers=workers)
    curve = run.curve("test_accuracy")
    ran = max(record.round for record in run.history)
    best = max(value for _, value in curve)

    return Count(rate, find_crossing(curve, MODELS[model].target), ran, best, perf_counter() - start)


def select_best(counts: Sequence[Count]) -> Count:
    """Return the learning rate that needs the fewest rounds, or else the one that comes nearest to the target."""
    return min(counts, key=lambda c: (c.rounds is None, c.rounds if c.rounds is not None else -c.best))


BEST: Final[Mapping[tuple[str, Split, int], float]] = {("2nn", "iid", 1): 0.215, ("2nn", "shards", 1): 0.215}
"""The learning rate of the grid that needed the fewest rounds."""


def measure(size: Size) -> Figures:
    """Measure the 2NN's rounds to 97 %; fewer is better. NaN where the target was not reached."""
    figures: Figures = []
    for (model, split, epochs), rate in BEST.items():
        result = count_rounds(load_partition(split), model, rate=rate, epochs=epochs, rounds=size.of(800, 2))
        figures.append(
            Figure(
                f"quality/mnist/{model}-{split}-E{epochs}",
                float("nan") if result.rounds is None else result.rounds,
                "rounds",
                "McMahan et al., as commonly quoted",
                QUOTED[model, split, epochs],
            )
        )

    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description="Rounds of FedAvg to the paper's target accuracy on MNIST.")
    parser.add_argument("model", choices=sorted(MODELS))
    parser.add_argument("split", choices=["iid", "shards"])
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--rates", type=float, nargs="+", default=[0.1])
    parser.add_argument("--rounds", type=int, default=200, help="maximum number of rounds")
    parser.add_argument("--every", type=int, default=1, help="evaluation interval in rounds")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--workers", type=int, default=min(2, os.cpu_count() or 1))

    args = parser.parse_args()
    for seed in args.seeds:
        data = load_partition(args.split, seed=seed)
        for rate in args.rates:
            result = count_rounds(
                data,
                args.model,
                rate=rate,
                epochs=args.epochs,
                rounds=args.rounds,
                every=args.every,
                seed=seed,
                workers=args.workers,
            )
            print(f"{args.model} {args.split} E={args.epochs} seed {seed}: {result}", flush=True)


if __name__ == "__main__":
    main()
