"""quality/attacked: accuracy of Byzantine-robust rules on the digits when a fifth of the clients attack.

25 clients with Dirichlet(1) label skew take part in every round; 5 are Byzantine and share their data. The model has
one hidden layer of 64, with batch size 10 and one local epoch. The suite compares the recommended pipeline with the
mean after 40 rounds. To print all rules after 20 rounds, over three seeds, as a Markdown table::

    python -m bench.quality.byzantine

A star marks a rule that withstands an attack. It is given only if that attack harms the mean.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.attacks.poisoning import ALIE, MPAF, Attack, InnerProduct, LabelFlip, MinMax, SignFlip
from hansa.attacks.poisoning.harm import is_degraded
from hansa.core.protocol import Aggregation
from hansa.data import FederatedData
from hansa.simulation.simulate import try_simulate

PARTIES = 25
BYZANTINE = 5
ROUNDS = 40
TABLE_ROUNDS = 20
SEEDS: Final = range(3)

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


@cache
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
    run = try_simulate(plan, data, seed=seed, attacks=attacks, attack_controls=False)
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


def measure_row(rule: Aggregation[Any, Any]) -> dict[str, list[float]]:
    """Return a rule's accuracy under each attack, for each seed."""
    return {
        name: [accuracy(digits(seed), rule, attacks, TABLE_ROUNDS, seed) for seed in SEEDS]
        for name, attacks in ATTACKS.items()
    }


def is_harmed(clean: Sequence[float], attacked: Sequence[float]) -> bool:
    """Return whether the accuracies under an attack are, on average, worse by enough to count as harm."""
    return is_degraded(statistics.fmean(clean), statistics.fmean(attacked), minimize=False)


def format_cell(accuracies: Sequence[float]) -> str:
    """Format the mean and minimum accuracy over the seeds."""
    if any(map(math.isnan, accuracies)):
        return "no model"

    mean = f"{statistics.fmean(accuracies):.3f}".lstrip("0")
    lowest = f"{min(accuracies):.3f}".lstrip("0")
    return f"{mean} ({lowest})"


def format_row(name: str, row: Mapping[str, Sequence[float]], mean_row: Mapping[str, Sequence[float]]) -> str:
    """Format a rule's row, with a star wherever it withstands an attack that harms the mean."""
    clean = mean_row["none"]
    cells = []
    for attack, accuracies in row.items():
        is_withstood = is_harmed(clean, mean_row[attack]) and not is_harmed(clean, accuracies)
        star = " *" if is_withstood else ""
        cells.append(f"{format_cell(accuracies)}{star}")
    return f"| {name} | {' | '.join(cells)} |"


def main() -> None:
    """Print the table of all rules and attacks."""
    header = " | ".join(name if name == "none" else f"`{name}`" for name in ATTACKS)
    print(f"| rule | {header} |\n|---|{'---|' * len(ATTACKS)}")

    mean_row = measure_row(MEAN)
    attacked = [accuracies for name, accuracies in mean_row.items() if name != "none"]
    verdicts = ["yes" if is_harmed(mean_row["none"], accuracies) else "no" for accuracies in attacked]
    print(f"| *harms the mean* | | {' | '.join(verdicts)} |")

    for name, rule in RULES.items():
        row = mean_row if rule is MEAN else measure_row(rule)
        print(format_row(name, row, mean_row), flush=True)


if __name__ == "__main__":
    main()
