"""quality/bucketing: momentum and bucketing with four robust rules under label skew, on MNIST.

This is the paper's main experiment, with its authors' network and settings. The training images are sorted by label
and split among 20 honest clients; 5 omniscient Byzantine clients sample from all images. In each of 600 iterations a
client sends the gradient of 32 images, with momentum if it is honest, and the server steps along the aggregate at
rate 0.01. To print final test accuracies as a Markdown table::

    python -m bench.quality.bucketing --rules rfa cclip --attacks ipm alie --momenta 0.9 --buckets 0 2 --folder trainings

An iteration takes 0.8 s on a busy core, and gradients take three times as long without a C compiler. ``--folder``
makes the command resumable. ``--channels 8`` quarters the network's width, for 0.1 s per iteration.

Source: Karimireddy, He and Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.public_data import find_data
from bench.quality.bucketing_network import Network, add_gradients, add_gradients_batched, compile_kernels
from hansa.aggregation.robust import Rule, RuleContext, Vectors
from hansa.aggregation.robust.vectors import BLOCK
from hansa.attacks.poisoning.alie import compute_z_max
from hansa.core.protocol import NOTHING
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.threads import limit_threads

CLIENTS_PER_PASS: Final = 10
"""Clients per forward pass; with more, every pass would allocate and zero fresh pages."""
CHECKPOINT_EVERY: Final = 20
"""Iterations between checkpoints."""
HONEST = 20
BYZANTINE = 5
ITERATIONS = 600
BATCH = 32
RATE = 0.01
RULES: Final = ("krum", "median", "rfa", "cclip")
ATTACKS: Final = ("bit_flip", "label_flip", "mimic", "ipm", "alie")


def make_rule(name: str, momentum: float) -> Rule[Any]:
    """Return a rule with the paper's settings; momentum is an undamped sum, so the clipping radius scales with it."""
    rules: dict[str, Any] = {
        "krum": hs.krum(BYZANTINE),
        "median": hs.median(),
        "rfa": hs.geometric_median(),
        "cclip": hs.centered_clip(10.0 / (1 - momentum)),
    }
    rule: Rule[Any] = rules[name]
    return rule


class Images:
    """The images of each party, and the test set."""

    def __init__(self) -> None:
        path = find_data("mnist", "mnist.npz")
        data = hs.data.load(f"npz:{path}", shape=(1, 28, 28))
        federation = data.partition(hs.data.IID(), parties=1, seed=0, test=0)
        train = federation.shard(0).train
        test = federation.central_test
        self.test_x: Any
        self.x, self.test_x = (torch.from_numpy((part.x - 0.1307) / np.float32(0.3081)) for part in (train, test))
        self.y, self.test_y = (torch.from_numpy(np.ascontiguousarray(part.y)) for part in (train, test))
        order = np.argsort(train.y, kind="stable")
        self.rows = [*np.array_split(order, HONEST), *[order] * BYZANTINE]


class Attackers:
    """The Byzantine clients of one training run."""

    def __init__(self, attack: str) -> None:
        self.attack = attack
        self.victim: int | None = None

    @property
    def trains(self) -> bool:
        """Whether they need gradients of their own."""
        return self.attack in ("bit_flip", "label_flip")

    def poison(self, honest: Any, local: Any) -> Any:
        """Return the poisoned updates, shape (attackers, size), or (size,) if all are equal.

        Args:
            honest: the honest updates.
            local: the attackers' own gradients, on flipped labels for ``"label_flip"``.
        """
        if self.trains:
            return -local if self.attack == "bit_flip" else local
        if self.attack == "ipm":
            return -0.1 * honest.mean(0)
        if self.attack == "alie":
            return torch.cat([alie_update(block) for block in honest.split(BLOCK, 1)])

        if self.victim is None:  # chosen once: the extreme client along the first principal component
            centered = honest - honest.mean(0)
            self.victim = int(torch.linalg.eigh(centered @ centered.T)[1][:, -1].abs().argmax())

        return honest[self.victim]


def alie_update(honest: Any) -> Any:
    """Return the ALIE update: the honest mean minus z_max standard deviations."""
    mean = honest.mean(0)
    std = ((honest - mean).square().sum(0) / (HONEST - 1)).sqrt()
    return mean - compute_z_max(HONEST + BYZANTINE, BYZANTINE) * std


@dataclass(frozen=True)
class Cell:
    """One configuration of the experiment; ``bucket`` is the bucket size, or 0 for no bucketing."""

    rule: str
    attack: str
    momentum: float
    bucket: int
    channels: int = 32
    seed: int = 0


class Training:
    """A training run: the network, the clients' last updates, and the state of the rule and the attack."""

    def __init__(self, cell: Cell, images: Images) -> None:
        torch.manual_seed(cell.seed)
        self.cell = cell
        self.images = images
        self.network = Network(cell.channels, BATCH)
        self.key = Key.root(cell.seed)
        self.corrupt = Attackers(cell.attack)
        self.iteration = 0
        self.memory = NOTHING
        self.sent: Any = torch.zeros(HONEST + BYZANTINE, sum(part.numel() for part in self.network.parameters()))

    def step(self) -> None:
        """Run one iteration."""
        cell = self.cell
        sent = self.sent
        key = self.key.child("iteration", self.iteration)
        add = add_gradients if compile_kernels(cell.channels) is None else add_gradients_batched
        rng = key.generator()
        chosen = np.stack([rng.choice(rows, BATCH, replace=False) for rows in self.images.rows])
        x = self.images.x[chosen]
        y = self.images.y[chosen]
        for first in range(0, HONEST, CLIENTS_PER_PASS):
            group = slice(first, first + CLIENTS_PER_PASS)
            add(self.network, x[group], y[group], sent[group], cell.momentum)

        if self.corrupt.trains:
            labels = 9 - y[HONEST:] if cell.attack == "label_flip" else y[HONEST:]
            add(self.network, x[HONEST:], labels, sent[HONEST:], 0.0)

        poisoned = self.corrupt.poison(sent[:HONEST], sent[HONEST:])
        vectors = Vectors([*sent[:HONEST].numpy(), *poisoned.reshape(-1, sent.shape[1]).numpy()])
        if poisoned.ndim == 1:  # all Byzantine clients send this one vector
            vectors = vectors.mix(np.eye(HONEST + 1)[np.minimum(range(HONEST + BYZANTINE), HONEST)])

        names = [f"party-{number}" for number in range(HONEST + BYZANTINE)]
        mixing: Any = [hs.bucketing(cell.bucket)] if cell.bucket else []
        combined, _ = make_rule(cell.rule, cell.momentum).judged(
            vectors, RuleContext(names, BYZANTINE, key, self.memory), mixing
        )
        self.memory = combined.memory
        self.iteration += 1
        with torch.no_grad():
            weights = parameters_to_vector(self.network.parameters())
            vector_to_parameters(weights - RATE * torch.from_numpy(combined.delta), self.network.parameters())

    def save(self, file: Path) -> None:
        """Write the state to a file."""
        state: dict[str, Any] = {name: tensor.array for name, tensor in self.memory.items()}
        state |= {"iteration": self.iteration, "victim": -1 if self.corrupt.victim is None else self.corrupt.victim}
        state |= {
            "weights": parameters_to_vector(self.network.parameters()).detach().numpy(),
            "sent": self.sent.numpy(),
        }
        with file.with_suffix(".part").open("wb") as part:
            np.savez(part, **state)

        file.with_suffix(".part").replace(file)

    def load(self, file: Path) -> None:
        """Resume from a file."""
        with np.load(file) as state:
            self.iteration = int(state["iteration"])
            victim = int(state["victim"])
            self.corrupt.victim = None if victim < 0 else victim
            self.sent = torch.from_numpy(state["sent"])
            self.memory = {"last": Tensor(state["last"])} if "last" in state else NOTHING
            vector_to_parameters(torch.from_numpy(state["weights"]), self.network.parameters())


def accuracy(images: Images, cell: Cell, iterations: int = ITERATIONS, folder: Path | None = None) -> float:
    """Train, and return the final test accuracy.

    Args:
        images: the clients' data.
        cell: the configuration.
        iterations: the number of iterations.
        folder: where to save and resume checkpoints, if anywhere.
    """
    training = Training(cell, images)
    file = folder and folder / f"{'-'.join(map(str, asdict(cell).values()))}.npz"
    if file and file.exists():
        training.load(file)

    if training.iteration > iterations:
        raise SystemExit(f"{file} is at iteration {training.iteration}; remove it to train for {iterations}")

    while training.iteration < iterations:
        training.step()
        if file and training.iteration % CHECKPOINT_EVERY == 0:
            training.save(file)

    return evaluate(training.network, images)


def evaluate(network: Network, images: Images) -> float:
    """Return the test accuracy of a network."""
    network.eval()
    with torch.no_grad():
        predictions = torch.cat([network(part).argmax(1) for part in images.test_x.split(500)])
    return float((predictions == images.test_y).float().mean())


def measure(size: Size) -> Figures:
    """Compare the geometric median with momentum, with and without bucketing."""
    images = Images()
    iterations = size.of(ITERATIONS, 2)
    channels = size.of(32, 2)
    accuracies = {
        (attack, bucket): accuracy(images, Cell("rfa", attack, 0.9, bucket, channels), iterations)
        for attack in ("ipm", "alie")
        for bucket in (0, 2)
    }

    return [
        Figure(
            f"quality/bucketing/{attack}", accuracies[attack, 2], "accuracy", "without bucketing", accuracies[attack, 0]
        )
        for attack in ("ipm", "alie")
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per selected configuration."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.quality.bucketing", description=str(__doc__).partition("\n")[0]
    )
    parser.add_argument("--rules", nargs="+", choices=RULES, default=RULES)
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=ATTACKS)
    parser.add_argument("--momenta", nargs="+", type=float, default=[0.0, 0.9])
    parser.add_argument("--buckets", nargs="+", type=int, default=[0, 2], help="bucket sizes; 0 for no bucketing")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--channels", type=int, default=32)
    parser.add_argument("--iterations", type=int, default=ITERATIONS)
    parser.add_argument("--folder", type=Path, help="checkpoint folder, from which the command resumes")
    args = parser.parse_args(arguments)
    images = Images()
    print("| rule | momentum | bucketing | attack | accuracy |\n|---|---|---|---|---|", flush=True)

    with limit_threads(1):
        for rule, momentum, bucket, attack in product(args.rules, args.momenta, args.buckets, args.attacks):
            cells = [Cell(rule, attack, momentum, bucket, args.channels, seed) for seed in args.seeds]
            accuracies = [accuracy(images, cell, args.iterations, args.folder) for cell in cells]
            print(f"| {rule} | {momentum:g} | {bucket} | {attack} | {100 * np.mean(accuracies):.1f} |", flush=True)


if __name__ == "__main__":
    main()
