"""quality/drift: algorithms for client drift under label skew, on scikit-learn's digits.

A fifth of the 1,797 images is the test set, and the rest is split by Dirichlet(0.1) over 30 clients. A hidden layer of
64 trains for 100 rounds of ten clients, with SGD at 0.1, batch size 10 and one local epoch. Accuracy fluctuates between
rounds, so it is averaged over every fifth of the last 25. To print all methods over five seeds as a Markdown table::

    python -m bench.quality.label_skew
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size

ROUNDS = 100
SEEDS = 5
METHODS: Final[Mapping[str, tuple[Any, Mapping[str, float]]]] = {
    "fedavg": (hs.FedAvg, {}),
    "fedprox": (hs.FedProx, {"mu": 0.1}),
    "fedavgm": (hs.FedAvgM, {}),
    "scaffold": (hs.Scaffold, {}),
    "feddyn": (hs.FedDyn, {}),
    "fedcm": (hs.FedCM, {}),
    "mimelite": (hs.MimeLite, {}),
    "adabest": (hs.AdaBest, {}),
    "fednova": (hs.FedNova, {}),
    "fedexp": (hs.FedExP, {}),
    "fedsam": (hs.FedSAM, {"batch_size": 10}),
    "moon": (hs.MOON, {"batch_size": 10}),
    "fedlc": (hs.FedLC, {}),
    "qfedavg": (hs.QFedAvg, {}),
    "term": (hs.TERM, {}),
}


def accuracies(method: str, seed: int = 0, rounds: int = ROUNDS) -> tuple[float, float]:
    """Return the test accuracy, and the mean accuracy of the clients' worst decile."""
    kind, settings = METHODS[method]
    data = hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(0.1), parties=30, seed=seed)
    evaluation = hs.Evaluation(every=5, parties=len(data), parties_every=5)
    learner = hs.learners.MLP((64,), optimizer=hs.SGD(0.1), batch_size=10)
    plan = hs.Plan(kind(rounds=rounds, cohort=10, evaluation=evaluation, **settings), learner, hs.mean(), seed=seed)
    run = hs.simulate(plan, data, workers=1)
    curves = ([value for _, value in run.curve(name)] for name in ("test_accuracy", "party_accuracy_worst_decile"))
    overall, worst = (float(np.mean(values[-5:])) for values in curves)

    return overall, worst


def measure(size: Size) -> Figures:
    """Compare the test accuracy of three methods with FedAvg's."""
    rounds = size.of(ROUNDS, 5)
    seeds = range(size.of(SEEDS, 1))
    names = ("fedavg", "fedavgm", "adabest", "scaffold")
    fedavg, *others = (float(np.mean([accuracies(name, seed, rounds)[0] for seed in seeds])) for name in names)

    return [
        Figure(f"quality/drift/{name}", accuracy, "accuracy", "FedAvg", fedavg)
        for name, accuracy in zip(names[1:], others, strict=True)
    ]


def main() -> None:
    """Print the table of all methods."""
    print("| method | accuracy | worst decile |\n|---|---|---|")
    for method in METHODS:
        columns = np.array([accuracies(method, seed) for seed in range(SEEDS)]).T
        cells = [f"{column.mean():.3f} ± {column.std(ddof=1):.3f}".replace("0.", ".") for column in columns]
        print(f"| `{method}` | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
