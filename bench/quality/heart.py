"""quality/heart: FLamby's Fed-Heart-Disease benchmark at its hyperparameters, against the published accuracies.

The setting and the federated rows are those of ``hansa benchmark heart-disease``. This adds FLamby's pooled, local and
cyclic rows, tuned learning rates and DP. Results are means over seeds 42 to 46, from FLamby's initial models. As in
FLamby, *pooled* accuracy uses all test rows with global standardization, and a hospital's uses its own rows and
standardization, so the two are not comparable.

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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.public_data import find_data
from hansa.benchmarks import BENCHMARKS
from hansa.benchmarks.data.heart import HOSPITALS, Hospitals, load_hospitals
from hansa.benchmarks.models import build_heart_model
from hansa.benchmarks.planning import build_plan
from hansa.benchmarks.setting import TEST_SET
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.threads import limit_threads
from hansa.learners import DPSGDConfig, Torch
from hansa.learners.optimizers import Optimizer
from hansa.privacy import noise_multiplier

SETTING: Final = BENCHMARKS["heart-disease"]
SEEDS: Final = SETTING.seeds
ROUNDS: Final = SETTING.rounds
EPOCHS: Final = 50
LEARNING_RATE: Final = "learner.optimizer.learning_rate"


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


POOLED: Final = Accuracy(0.7953, (0.7827, 0.7640, 0.7500, 0.6444))
"""FLamby's model that is trained on the pooled rows."""


def learner(seed: int, optimizer: Optimizer, **settings: Any) -> Torch:
    """Return FLamby's model and loss, with another optimizer and training length."""
    published = build_plan(SETTING, None, None, {"learner.steps": None}, reduced=False).learner
    assert isinstance(published, Torch)
    return replace(published, model=build_heart_model(seed), optimizer=optimizer, **settings)


def federated_trainer(method: str, overrides: Mapping[str, Any] | None = None) -> Callable[[Hospitals, int], Accuracy]:
    """Return a trainer that runs the benchmark's plan for ``method`` on any split of the hospitals' rows."""

    def train(data: Hospitals, seed: int) -> Accuracy:
        plan = build_plan(SETTING, method, None, overrides or {}, reduced=False)
        assert isinstance(plan.learner, Torch)
        plan = replace(plan, learner=replace(plan.learner, model=build_heart_model(seed)))
        last = hs.simulate(plan, data.parties, seed=seed).history[-1]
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
    trainer = learner(seed, hs.SGD(1e-2), steps=int((turns == 0).sum()) * SETTING.learner["steps"])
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
    table = {"pooled": Row(centralized_trainer(None), POOLED)}
    for name, method in SETTING.methods.items():
        published = Accuracy(method.published[TEST_SET], tuple(method.published[hospital] for hospital in HOSPITALS))
        table[name] = Row(federated_trainer(name), published)

    table["scaffold-uniform"] = Row(federated_trainer("scaffold", {"protocol.weights": "uniform"}))
    table["cyclic"] = Row(federated_trainer("cyclic", {"protocol.order": "shuffled", LEARNING_RATE: 1e-2}))
    table["cyclic-as-programmed"] = Row(cyclic_as_programmed, Accuracy(0.7850, (0.7577, 0.7618, 0.7125, 0.6400)))
    for index, accuracy in enumerate((0.7843, 0.7268, 0.4827, 0.6110)):
        table[f"local-{index}"] = Row(centralized_trainer(index), Accuracy(accuracy, ()))

    return table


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

    Every step is full-batch. ``bench/accuracy.md`` explains how the learning rate and steps were chosen.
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
        last = hs.simulate(hs.Plan(protocol, trainer, hs.mean()), data.parties, seed=seed).history[-1]
        accuracies += [last.parties[name]["accuracy"] for name in HOSPITALS]

    return float(np.mean(accuracies))


RATES: Final = (1e-3, 3e-3, 1e-2, 3e-2, 1e-1)
TUNABLE: Final = ("fedavg", "fedprox", "scaffold")
"""The algorithms that are far from converged after 15 rounds at the published learning rate of 1e-3."""


def best_rate(method: str, held_out: Hospitals, seeds: Sequence[int] = SEEDS) -> float:
    """Return the learning rate with the best pooled accuracy on held-out training rows, never on test rows."""

    def score(rate: float) -> float:
        return mean_over_seeds(federated_trainer(method, {LEARNING_RATE: rate}), held_out, seeds).pooled

    return max(RATES, key=score)


def measure(size: Size) -> Figures:
    """Measure every row of the table, and the tuned and DP ones.

    Rows that FLamby lacks are compared with its pooled model.
    """
    folder = find_data("heart-disease-4-hospitals")
    seeds = SEEDS[: size.of(len(SEEDS), 1)]
    data = load_hospitals(folder)
    held_out = load_hospitals(folder, holdout=0.25)
    figures: Figures = []
    for name, row in list(rows().items())[:: size.of(1, 6)]:
        baseline = "FLamby" if row.published else "FLamby's pooled model"
        figures += _figures(name, baseline, mean_over_seeds(row.train, data, seeds), row.published or POOLED)

    for name in () if size.quick else TUNABLE:
        rate = best_rate(name, held_out, seeds)
        result = mean_over_seeds(federated_trainer(name, {LEARNING_RATE: rate}), data, seeds)
        figures += _figures(f"{name}-tuned-{rate:g}", "FLamby's pooled model", result, POOLED)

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
