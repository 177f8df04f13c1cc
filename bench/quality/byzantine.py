"""quality/attacked: accuracy of Byzantine-robust rules on the digits when a fifth of the clients attack.

25 clients with Dirichlet(1) label skew take part in all 40 rounds; 5 are Byzantine and share their data. The model has
one hidden layer of 64, with batch size 10 and one local epoch. The suite compares the recommended pipeline with the
mean. To print all rules over five seeds as a Markdown table::

    python -m bench.quality.byzantine
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import Any, Final

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.attacks.poisoning import ALIE, MPAF, Attack, InnerProduct, LabelFlip, MinMax, SignFlip
from hansa.core.protocol import Aggregation
from hansa.data import FederatedData

PARTIES = 25
BYZANTINE = 5
ROUNDS = 40
SEEDS: Final = range(5)

ATTACKS: Final[Mapping[str, tuple[Attack, ...]]] = {
    "none": (),
    "label_flip": (LabelFlip(),),
    "sign_flip": (SignFlip(),),
    "alie": (ALIE(),),
    "inner_product": (InnerProduct(),),
    "min_max": (MinMax(),),
    "mpaf": (MPAF(),),
}
MEAN: Final[Aggregation[Any, Any]] = hs.mean("uniform")
RECOMMENDED: Final[Aggregation[Any, Any]] = hs.nnm(BYZANTINE) | hs.trimmed_mean(BYZANTINE)
RULES: Final[Mapping[str, Aggregation[Any, Any]]] = {
    "mean": MEAN,
    "norm_bound": hs.norm_bound(),
    "centered_clip": hs.centered_clip(1.0),
    "median": hs.median(),
    "trimmed_mean": hs.trimmed_mean(BYZANTINE),
    "meamed": hs.meamed(BYZANTINE),
    "geometric_median": hs.geometric_median(),
    "krum": hs.krum(BYZANTINE),
    "multi_krum": hs.multi_krum(BYZANTINE),
    "bulyan": hs.bulyan(BYZANTINE),
    "dnc": hs.dnc(BYZANTINE),
    "caf": hs.caf(BYZANTINE),
    "flame": hs.flame(),
    "foolsgold": hs.foolsgold(),
    "bucketing, geometric_median": hs.bucketing() | hs.geometric_median(),
    "nnm, trimmed_mean": RECOMMENDED,
    "arc, nnm, trimmed_mean": hs.arc(BYZANTINE) | RECOMMENDED,
}


def digits(seed: int = 0) -> FederatedData:
    """Return the digits, partitioned among the clients."""
    return hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(1.0), parties=PARTIES, seed=seed)


def accuracy(
    data: FederatedData, rule: Aggregation[Any, Any], attacks: tuple[Attack, ...], rounds: int = ROUNDS, seed: int = 0
) -> float:
    """Return the test accuracy of the last model; NaN where the attack ended the run."""
    plan = hs.Plan(
        hs.FedAvg(rounds=rounds, cohort=PARTIES, quorum=1.0, evaluation=hs.Evaluation(every=rounds, parties=0)),
        hs.learners.MLP(hidden=(64,), optimizer=hs.SGD(0.1), batch_size=10, epochs=1),
        rule,
    )
    run = hs.simulate(plan, data, seed=seed, attacks=attacks)
    return run.metrics["test_accuracy"] if run.status == "completed" else math.nan


def measure(size: Size) -> Figures:
    """Compare the recommended pipeline with the mean, under each attack that the mean's run survives."""
    data = digits()
    rounds = size.of(ROUNDS, 1)
    names = ["none", "sign_flip"] if size.quick else [name for name in ATTACKS if name != "mpaf"]

    return [
        Figure(
            f"quality/attacked/{name}",
            accuracy(data, RECOMMENDED, ATTACKS[name], rounds),
            "accuracy",
            "mean()",
            accuracy(data, MEAN, ATTACKS[name], rounds),
        )
        for name in names
    ]


def format_cell(rule: Aggregation[Any, Any], attacks: tuple[Attack, ...]) -> str:
    """Format the mean and minimum accuracy over the seeds."""
    accuracies = [accuracy(digits(seed), rule, attacks, seed=seed) for seed in SEEDS]
    if any(map(math.isnan, accuracies)):
        return "no model"
    mean, lowest = (f"{value:.3f}".lstrip("0") for value in (statistics.mean(accuracies), min(accuracies)))
    return f"{mean} ({lowest})"


def main() -> None:
    """Print the table of all rules and attacks."""
    print(f"| rule | {' | '.join(ATTACKS)} |\n|---|{'---|' * len(ATTACKS)}")
    for name, rule in RULES.items():
        cells = [format_cell(rule, attacks) for attacks in ATTACKS.values()]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
