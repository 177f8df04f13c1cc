"""The tables of the horizontal demo: real rows, dealt at random to four small hospitals, and their baselines."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from hansa.core.csv_output import format_csv
from hansa.core.rng import Key
from hansa.data import from_parties, load
from hansa.data.readers import sklearn_datasets
from hansa.horizontal import FederatedGBDT
from hansa.plan import Plan
from hansa.simulation.plan_data import load_data
from hansa.simulation.run import Run
from hansa.simulation.simulate import simulate

HOSPITALS: Final = ("hospital-a", "hospital-b", "hospital-c", "hospital-d")
ROWS_PER_HOSPITAL: Final = 60


class Tables(NamedTuple):
    """What the tables hold, the column to predict, and its values in the rows that no hospital has."""

    description: str
    target: str
    truth: list[str]


def write_tables(folder: Path, seed: int = 0) -> Tables:
    """Write the hospitals' files into ``sites``, and the other rows as ``test.csv`` and, without labels, ``new.csv``."""
    table = sklearn_datasets.read("breast_cancer")
    description = "breast tumours (Wisconsin Diagnostic, from scikit-learn)"
    target = "diagnosis"
    if table is None:  # the extra site alone must be enough to check an installation
        digits = sklearn_datasets.read("digits")
        assert digits is not None
        is_kept = np.isin(digits.target, (3, 8))
        table = replace(digits, data=digits.data[is_kept], target=digits.target[is_kept])
        description = "handwritten 3s and 8s (with the extra 'sklearn', they are patients)"
        target = "digit"

    order = Key.root(seed).generator().permutation(len(table.data))
    header = ["id", *table.feature_names, target]
    rows = [[index + 1, *table.data[index], table.target_names[table.target[index]]] for index in order]

    files = {}
    for name in HOSPITALS:
        files[f"sites/{name}.csv"] = format_csv(header, rows[:ROWS_PER_HOSPITAL])
        del rows[:ROWS_PER_HOSPITAL]
    files["test.csv"] = format_csv(header, rows)
    files["new.csv"] = format_csv(header[:-1], [row[:-1] for row in rows])

    (folder / "sites").mkdir()
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8", newline="")
    return Tables(f"{len(order)} {description}", target, [row[-1] for row in rows])


def simulate_baselines(plan: Plan, folder: Path) -> Run:
    """Train the plan's trees at each hospital alone, together, and on the pooled rows.

    A hospital's own dozen test rows cannot show a gain, so each is tested on its share of ``test.csv`` instead.
    """
    hospitals = load_data(plan)
    test = load(folder / "test.csv", target=plan.target, drop="id").all_rows
    shares = np.array_split(np.arange(len(test)), len(HOSPITALS))
    shards = {}
    for index, (name, rows) in enumerate(zip(HOSPITALS, shares, strict=True)):
        train = hospitals.shard(index).train
        shards[name] = (train.x, train.y, test.x[rows], test.y[rows])

    # Plain sums grow the same trees in less time.
    assert isinstance(plan.protocol, FederatedGBDT)
    with_plain_sums = Plan(replace(plan.protocol, reveal_histograms=True), plan.learner)
    return simulate(with_plain_sums, from_parties(shards), baselines=True, progress=False)
