"""quality/heart: FLamby's Fed-Heart-Disease benchmark at its hyperparameters, against the published accuracies.

Four hospitals of the UCI heart disease data train logistic regression with batch size 4, for 15 rounds of 100 local
steps. Results are means over seeds 42 to 46, from FLamby's initial models. As in FLamby, *pooled* accuracy uses all
test rows with global standardization, and a hospital's uses its own rows and standardization, so the two are not
comparable.

FLamby's SCAFFOLD weights hospitals by examples, as does ``scaffold``; ``scaffold-uniform`` has the paper's equal
weights. FLamby's Cyclic never passes the model on, and evaluates the first hospital's copy. ``cyclic-as-programmed``
reproduces that, and ``cyclic`` is the real algorithm.

``private-1`` and ``private-5`` use DP-SGD at epsilon 1 and 5 with delta 0.001, and report the hospitals' mean accuracy,
as FLamby's DP example does. FLamby calibrates noise for one epoch per round but runs 2 to 13, so its true epsilons are
larger. Here the noise is calibrated to the steps taken, for the least protected hospital.

Published: owkin/FLamby v0.1.0, ``flamby/results/results_benchmark_fed_heart_disease``; Ogier du Terrail et al.,
"FLamby: Datasets and Benchmarks for Cross-Silo Federated Learning in Realistic Healthcare Settings", NeurIPS 2022
(datasets and benchmarks).
"""

from __future__ import annotations

import csv
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from sklearn.model_selection import train_test_split
from torch import nn

import hansa as hs
from bench.figure import Figure, Figures, Size, Unavailable
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.threads import limit_threads
from hansa.data import FederatedData, from_function
from hansa.horizontal import Cyclic, FedAdagrad, FedAdam, FedProx, FedYogi, Scaffold
from hansa.learners import DPSGDConfig, Torch
from hansa.learners.optimizers import Optimizer
from hansa.privacy import noise_multiplier

Table = npt.NDArray[np.float64]
Floats = npt.NDArray[np.float32]

FOLDER: Final = Path(__file__).resolve().parents[2].parent / "shared" / "data" / "heart-disease-4-hospitals"
HOSPITALS: Final = ("cleveland", "hungarian", "switzerland", "va")
SEEDS: Final = (42, 43, 44, 45, 46)
MISSING_COLUMNS: Final = (10, 11, 12)
CATEGORICAL: Final = (2, 6)
ROUNDS = 15
STEPS = 100
BATCH = 4
EPOCHS = 50


@dataclass(frozen=True)
class Hospitals:
    """The four hospitals as a federation, and all their training rows in one place.

    Args:
        parties: each hospital's rows, standardised by its own training rows; the central test set is the pooled one.
        pooled: all training rows, standardised by their moments together.
    """

    parties: FederatedData
    pooled: Examples


@dataclass(frozen=True)
class Accuracy:
    """An accuracy over all hospitals' test rows, and over each hospital's own."""

    pooled: float
    hospitals: tuple[float, ...]


@dataclass(frozen=True)
class Row:
    """A row of the results table.

    Args:
        train: returns the accuracy for a seed.
        published: FLamby's mean over the same five seeds, if it has this row.
    """

    train: Callable[[Hospitals, int], Accuracy]
    published: Accuracy | None = None


def read_tables(folder: Path = FOLDER) -> list[Table]:
    """Return the complete rows of each hospital, shape (n, 11): ten features and the diagnosis (0 for none)."""
    tables = []
    for name in HOSPITALS:
        with (folder / f"processed.{name}.data").open(newline="") as file:
            rows = [[v for i, v in enumerate(row) if i not in MISSING_COLUMNS] for row in csv.reader(file) if row]
        tables.append(np.array([[float(v) for v in row] for row in rows if "?" not in row]))

    return tables


def encode(tables: Sequence[Table]) -> list[tuple[Table, Floats]]:
    """Return 13 features and the binary label for each hospital.

    Numeric features come first, then one-hot categories over all hospitals, with the first category dropped.
    """
    everything = np.concatenate(tables)
    columns: list[tuple[int, float | None]] = [
        (c, None) for c in range(everything.shape[1] - 1) if c not in CATEGORICAL
    ]
    for column in CATEGORICAL:
        columns += [(column, float(value)) for value in np.unique(everything[:, column])[1:]]

    return [
        (
            np.stack([t[:, c] if value is None else (t[:, c] == value).astype(float) for c, value in columns], axis=1),
            (t[:, -1] > 0).astype(np.float32),
        )
        for t in tables
    ]


def load_hospitals(folder: Path = FOLDER, *, holdout: float = 0.0) -> Hospitals:
    """Load the data as FLamby prepares it.

    Args:
        folder: contains ``processed.cleveland.data`` and the others.
        holdout: if set, test on this fraction of each hospital's training rows instead, for hyperparameter tuning.
    """
    parts = []
    for x, y in encode(read_tables(folder)):
        train, test = _split(np.arange(len(y)), y, 0.34)
        if holdout:
            train, test = _split(train, y, holdout)
        parts.append((x[train], y[train], x[test], y[test]))

    all_x = np.concatenate([part[0] for part in parts])
    all_y = np.concatenate([part[1] for part in parts])
    mean, deviation = _moments(all_x)
    tests = np.concatenate([part[2] for part in parts]), np.concatenate([part[3] for part in parts])
    shards = [_standardize_locally(*part) for part in parts]
    parties = from_function(
        lambda i: shards[i],
        parties=HOSPITALS,
        sizes=[len(shard.train) for shard in shards],
        central_test=(((tests[0] - mean) / deviation).astype(np.float32), tests[1]),
    )

    return Hospitals(parties, Examples(((all_x - mean) / deviation).astype(np.float32), all_y))


def _split(rows: npt.NDArray[np.int64], y: Floats, fraction: float) -> tuple[Any, Any]:
    """Return training and test rows; stratified where each class has two rows, as FLamby has it."""
    try:
        train, test = train_test_split(rows, test_size=fraction, random_state=43, stratify=y[rows])
    except ValueError:
        train, test = train_test_split(rows, test_size=fraction, random_state=43)
    return train, test


def _standardize_locally(x: Table, y: Floats, test_x: Table, test_y: Floats) -> Shard:
    mean, deviation = _moments(x)
    return Shard(
        Examples(((x - mean) / deviation).astype(np.float32), y),
        Examples(((test_x - mean) / deviation).astype(np.float32), test_y),
    )


def _moments(x: Table) -> tuple[Table, Table]:
    """Return each column's mean and sample standard deviation, which is 1 for a constant column."""
    deviation = x.std(0, ddof=1)
    return x.mean(0), np.where(deviation == 0, 1.0, deviation)


def initial_model(seed: int) -> nn.Linear:
    """Return FLamby's initial model, 13 features to a logit: the first 14 values that torch draws after this seed."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return nn.Linear(13, 1)


def learner(seed: int, optimizer: Optimizer, **settings: Any) -> Torch:
    """Return FLamby's model and loss."""
    return Torch(
        model=initial_model(seed),
        loss="bce_with_logits",
        optimizer=optimizer,
        batch_size=BATCH,
        engine="sequential",
        **settings,
    )


def federated_trainer(protocol: Protocol, rate: float) -> Callable[[Hospitals, int], Accuracy]:
    """Return a trainer that runs ``protocol`` with 100 local SGD steps at ``rate``."""

    def train(data: Hospitals, seed: int) -> Accuracy:
        plan = hs.Plan(protocol=protocol, learner=learner(seed, hs.SGD(rate), steps=STEPS), aggregation=hs.mean())
        last = hs.simulate(plan, data.parties, seed=seed).raise_if_failed().history[-1]
        return Accuracy(
            last.metrics["test_accuracy"], tuple(last.parties[name]["accuracy"] for name in data.parties.names)
        )

    return train


def centralized_trainer(party: int | None) -> Callable[[Hospitals, int], Accuracy]:
    """Return a trainer that runs 50 epochs of Adam on one hospital's rows, or on the pooled rows."""

    def train(data: Hospitals, seed: int) -> Accuracy:
        rows = data.pooled if party is None else data.parties.shard(party).train
        return _train_locally(data, learner(seed, hs.Adam(1e-3), epochs=EPOCHS), rows, seed)

    return train


def cyclic_as_programmed(data: Hospitals, seed: int) -> Accuracy:
    """Reproduce FLamby's Cyclic: the first hospital's model, trained only on its own turns."""
    rng = np.random.default_rng(seed)
    turns = np.concatenate([rng.permutation(len(HOSPITALS)) for _ in range(-(-ROUNDS // len(HOSPITALS)))])[:ROUNDS]
    trainer = learner(seed, hs.SGD(1e-2), steps=int((turns == 0).sum()) * STEPS)
    return _train_locally(data, trainer, data.parties.shard(0).train, seed)


def _train_locally(data: Hospitals, learner: Torch, rows: Examples, seed: int) -> Accuracy:
    key = Key.root(seed)
    tests = [data.parties.central_test, *(data.parties.shard(i).test for i in range(len(data.parties)))]
    with limit_threads(1):
        params = learner.init(key.child("server/init"), rows)
        params = params + learner.fit(params, rows, LocalWork(), key.child("fit")).delta.array
        pooled, *per_hospital = (metrics["accuracy"] for metrics in learner.evaluate_many(params, tests))

    return Accuracy(pooled, tuple(per_hospital))


def rows() -> Mapping[str, Row]:
    """Return FLamby's table, with the rows that explain its two peculiar ones."""
    last = hs.Evaluation(every=ROUNDS)
    shape: dict[str, Any] = {"rounds": ROUNDS, "cohort": len(HOSPITALS), "evaluation": last}
    adaptive: dict[str, Any] = {**shape, "tau": 1e-8, "beta_1": 0.9}
    fedavg = Accuracy(0.7480, (0.7308, 0.7191, 0.6500, 0.6400))
    adagrad = Accuracy(0.7787, (0.7596, 0.7528, 0.7375, 0.6756))

    return {
        "pooled": Row(centralized_trainer(None), Accuracy(0.7953, (0.7827, 0.7640, 0.7500, 0.6444))),
        "fedavg": Row(federated_trainer(hs.FedAvg(**shape), 1e-3), fedavg),
        "fedprox": Row(federated_trainer(FedProx(mu=0.01, **shape), 1e-3), fedavg),
        "scaffold": Row(
            federated_trainer(Scaffold(weights="examples", **shape), 1e-3),
            replace(fedavg, hospitals=(0.7269, *fedavg.hospitals[1:])),
        ),
        "scaffold-uniform": Row(federated_trainer(Scaffold(**shape), 1e-3)),
        "cyclic": Row(federated_trainer(Cyclic(rounds=ROUNDS, order="shuffled", evaluation=last), 1e-2)),
        "cyclic-as-programmed": Row(cyclic_as_programmed, Accuracy(0.7850, (0.7577, 0.7618, 0.7125, 0.6400))),
        "fedadagrad": Row(federated_trainer(FedAdagrad(server_learning_rate=0.316228, **adaptive), 3.162e-3), adagrad),
        "fedadam": Row(
            federated_trainer(FedAdam(server_learning_rate=1e-2, beta_2=0.999, **adaptive), 1e-2),
            Accuracy(0.7787, (0.7519, 0.7461, 0.7375, 0.6667)),
        ),
        "fedyogi": Row(
            federated_trainer(FedYogi(server_learning_rate=1e-2, beta_2=0.999, **adaptive), 3.162e-3), adagrad
        ),
        **{
            f"local-{i}": Row(centralized_trainer(i), Accuracy(value, ()))
            for i, value in enumerate((0.7843, 0.7268, 0.4827, 0.6110))
        },
    }


def mean_over_seeds(
    train: Callable[[Hospitals, int], Accuracy], data: Hospitals, seeds: Sequence[int] = SEEDS
) -> Accuracy:
    """Return the mean accuracies over ``seeds``."""
    results = [train(data, seed) for seed in seeds]
    per_hospital = np.mean([accuracy.hospitals for accuracy in results], axis=0)
    return Accuracy(float(np.mean([accuracy.pooled for accuracy in results])), tuple(per_hospital.tolist()))


PRIVATE: Final = {1.0: 0.7015, 5.0: 0.70}
"""FLamby's accuracy by epsilon, at a delta of 0.001: the mean of hospitals and seeds."""


def train_with_dp(data: Hospitals, epsilon: float, seeds: Sequence[int] = SEEDS) -> float:
    """Return the hospitals' mean accuracy under patient-level DP at ``epsilon``.

    Every step is full-batch. ``docs/results.md`` explains how the learning rate and steps were chosen.
    """
    steps = 4
    protocol = hs.FedAvg(rounds=ROUNDS, cohort=len(HOSPITALS), evaluation=hs.Evaluation(every=ROUNDS))
    noise = noise_multiplier(
        epsilon, lambda multiplier: DPSGDEvent(multiplier, 1.0, steps), protocol.terms(), len(HOSPITALS), delta=1e-3
    )
    accuracies = []
    for seed in seeds:
        trainer = replace(
            learner(seed, hs.SGD(0.3), steps=steps), batch_size=1000, engine="auto", dp_sgd=DPSGDConfig(noise)
        )
        last = hs.simulate(hs.Plan(protocol, trainer), data.parties, seed=seed).raise_if_failed().history[-1]
        accuracies += [last.parties[name]["accuracy"] for name in HOSPITALS]

    return float(np.mean(accuracies))


RATES: Final = (1e-3, 3e-3, 1e-2, 3e-2, 1e-1)


def tunable() -> Mapping[str, Protocol]:
    """Return the algorithms that are far from converged after 15 rounds at the published learning rate of 1e-3."""
    shape: dict[str, Any] = {"rounds": ROUNDS, "cohort": len(HOSPITALS), "evaluation": hs.Evaluation(every=ROUNDS)}
    return {
        "fedavg": hs.FedAvg(**shape),
        "fedprox": FedProx(mu=0.01, **shape),
        "scaffold": Scaffold(weights="examples", **shape),
    }


def best_rate(protocol: Protocol, held_out: Hospitals, seeds: Sequence[int] = SEEDS) -> float:
    """Return the learning rate with the best pooled accuracy on held-out training rows, never on test rows."""
    return max(RATES, key=lambda rate: mean_over_seeds(federated_trainer(protocol, rate), held_out, seeds).pooled)


def measure(size: Size) -> Figures:
    """Measure every row of the table, and the tuned and DP ones.

    Rows that FLamby lacks are compared with its pooled model.
    """
    if not FOLDER.is_dir():
        raise Unavailable(f"data set not found: {FOLDER}")

    seeds = SEEDS[: size.of(len(SEEDS), 1)]
    data = load_hospitals()
    held_out = load_hospitals(holdout=0.25)
    central = Accuracy(0.7953, (0.7827, 0.7640, 0.7500, 0.6444))
    figures: Figures = []
    for name, row in list(rows().items())[:: size.of(1, 6)]:
        baseline = "FLamby" if row.published else "FLamby's pooled model"
        figures += _figures(name, baseline, mean_over_seeds(row.train, data, seeds), row.published or central)

    for name, protocol in ({} if size.quick else tunable()).items():
        rate = best_rate(protocol, held_out, seeds)
        result = mean_over_seeds(federated_trainer(protocol, rate), data, seeds)
        figures += _figures(f"{name}-tuned-{rate:g}", "FLamby's pooled model", result, central)

    for epsilon, published in ({} if size.quick else PRIVATE).items():
        value = train_with_dp(data, epsilon, seeds)
        figures.append(Figure(f"quality/heart/private-{epsilon:g}", value, "accuracy", "FLamby", published))

    return figures


def _figures(name: str, baseline: str, result: Accuracy, published: Accuracy) -> Figures:
    named = {"": (result.pooled, published.pooled)}
    named |= {f"/{h}": pair for h, *pair in zip(HOSPITALS, result.hospitals, published.hospitals, strict=False)}  # type: ignore[misc]

    return [
        Figure(f"quality/heart/{name}{suffix}", value, "accuracy", baseline, reference)
        for suffix, (value, reference) in named.items()
    ]
