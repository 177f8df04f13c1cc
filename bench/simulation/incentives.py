"""incentives/gtg_shapley and incentives/linear_shapley: approximate and fast Shapley values against exact ones.

Ten parties split the digits by Dirichlet(0.3) and Dirichlet(1), with three seeds each, and train softmax regression for
ten rounds of FedAvg. The utility is the negative loss on a held-out quarter. The figures are GTG-Shapley's mean number
of utility evaluations per round, and its rank correlation with the exact values, per round and summed over a run.

The linear suite has eight updates of a million float32 values; the utility is the inner product with their mean.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.aggregation.robust import Vectors
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads
from hansa.incentives import Utility, gtg_shapley, linear_shapley, shapley
from hansa.incentives.exact_shapley import Floats

PARTIES = 10
ROUNDS = 10
SEEDS = 3
UPDATES = 8
LENGTH = 1_000_000


def measure_gtg(size: Size) -> Figures:
    """Compare the values of GTG-Shapley with the exact ones."""
    evaluated = list[int]()
    runs = list[float]()
    rounds = list[float]()
    with limit_threads(1):
        for alpha in (0.3, 1.0):
            for seed in range(size.of(SEEDS, 1)):
                exact = []
                estimates = []
                for number, utility in enumerate(round_utilities(alpha, seed, size.of(ROUNDS, 1)), 1):
                    seen = set[frozenset[int]]()
                    exact.append(shapley(PARTIES, utility))
                    estimates.append(
                        gtg_shapley(PARTIES, partial(record_utility, seen, utility), Key.root(number)).values
                    )
                    evaluated.append(len(seen))

                runs.append(rank_correlation(np.sum(exact, axis=0), np.sum(estimates, axis=0)))
                rounds += map(rank_correlation, exact, estimates, strict=True)

    name = "incentives/gtg_shapley"
    unit = "correlation"

    return [
        Figure(name, float(np.mean(evaluated)), "coalitions", "all coalitions", 2.0**PARTIES),
        Figure(f"{name}/run", float(np.mean(runs)), unit, "exact", 1.0),
        Figure(f"{name}/round", float(np.mean(rounds)), unit, "exact", 1.0),
    ]


def round_utilities(alpha: float, seed: int, rounds: int) -> Iterator[Utility]:
    """Train, and yield each round's utility function."""
    source = hs.data.load("sklearn:digits")
    train, test = np.split(Key.root(seed).permutation(len(source.y)), [len(source.y) * 3 // 4])
    rows = hs.data.arrays(
        source.x[train], source.y[train], test=(source.x[test], source.y[test]), classes=source.classes
    )

    data = rows.partition(hs.data.Dirichlet(alpha=alpha), parties=PARTIES, seed=seed, test=0.0)
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.05), batch_size=10, epochs=1)
    params = learner.init(Key.root(seed), data.central_test)
    for number in range(1, rounds + 1):
        keys = [Key.root(seed).child("fit", number, party) for party in range(PARTIES)]
        work = LocalWork(number)
        updates = [learner.fit(params, data.shard(party).train, work, key) for party, key in enumerate(keys)]
        vectors = Vectors([update.delta.array for update in updates])
        weights = np.array([update.weight for update in updates])

        @cache
        def utility(coalition: frozenset[int]) -> float:
            model = params + coalition_mean(vectors, weights, coalition) if coalition else params  # noqa: B023
            return -learner.evaluate(model, data.central_test)["loss"]

        yield utility
        params = params + coalition_mean(vectors, weights, frozenset(range(PARTIES)))


def coalition_mean(vectors: Vectors, weights: Floats, coalition: frozenset[int]) -> Array:
    """Return the weighted mean of a coalition's updates."""
    members = np.isin(np.arange(len(weights)), list(coalition))
    return vectors.weighted_sum(weights * members / weights[members].sum())


def record_utility(seen: set[frozenset[int]], utility: Utility, coalition: frozenset[int]) -> float:
    """Return a coalition's utility, and record that it was evaluated."""
    seen.add(coalition)
    return utility(coalition)


def rank_correlation(a: Floats, b: Floats) -> float:
    """Return Spearman's rank correlation, assuming no ties."""
    return float(np.corrcoef(np.argsort(np.argsort(a)), np.argsort(np.argsort(b)))[0, 1])


def measure_linear(size: Size) -> Figures:
    """Time exact Shapley values from the Gram matrix against those from the coalitions' models."""
    rng = np.random.default_rng(0)
    length = size.of(LENGTH, 1000)
    arrays = [rng.standard_normal(length, dtype=np.float32) for _ in range(UPDATES)]
    weights = rng.uniform(1, 10, UPDATES)

    def by_gram() -> Floats:
        return linear_shapley(Vectors(arrays).gram @ weights / weights.sum(), weights)

    def by_models() -> Floats:
        vectors = Vectors(arrays)
        mean = coalition_mean(vectors, weights, frozenset(range(UPDATES)))
        return shapley(
            UPDATES, lambda coalition: float(coalition_mean(vectors, weights, coalition) @ mean) if coalition else 0.0
        )

    with limit_threads(1):
        if not np.allclose(by_gram(), by_models(), rtol=1e-3, atol=1e-4 * length):
            raise Disagreement("the Gram matrix and the coalitions' models give different values")
        seconds = time_interleaved({"gram": by_gram, "models": by_models}, size.of(5, 1))

    return [
        Figure("incentives/linear_shapley", 1e3 * seconds["gram"], "ms", "coalitions' models", 1e3 * seconds["models"])
    ]
