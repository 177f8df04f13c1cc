"""learners/single_row: the CPU time in which a loaded model predicts one raw row, against a scikit-learn pipeline.

The table has numbers with gaps, strings, and a date from which two variables are derived, as in a starter plan. Each call
gets another row as a dictionary. The baseline gets it as a ready data frame without the date, and applies one-hot
encoding, imputation and a logistic regression.
"""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from hansa.artifacts.model_artifact import ModelArtifact, decode_trees
from hansa.learners.boosting.encoding import encode_trees

VARIABLES = {"weekday": "ISODOW(day)", "month": "MONTH(day)"}
CASES = (("trees", 10, 2), ("trees", 60, 10), ("linear", 60, 10), ("mlp", 60, 10))
"""The model, the number of columns and the number of classes."""


def make_table(rows: int, columns: int, classes: int) -> Any:
    """Return a data frame in which a quarter of the columns are strings, and the target is ``y``."""
    import pandas as pd

    rng = np.random.default_rng(0)
    cells = {"day": (np.datetime64("2022-01-01") + rng.integers(0, 900, rows)).astype(str)}
    for index in range(1, columns):
        if index % 4:
            cells[f"c{index}"] = np.where(rng.random(rows) < 0.05, np.nan, rng.normal(size=rows))
        else:
            cells[f"c{index}"] = rng.choice(["red", "green", "blue", "grey"], rows)

    risk = np.nan_to_num(cells["c1"]) + rng.normal(size=rows)
    return pd.DataFrame(cells).assign(y=pd.qcut(risk, classes, labels=False))


def train(kind: str, table: Any, size: Size) -> ModelArtifact:
    """Train a model at three sites. Two rounds of trees are repeated to make a hundred, which take minutes to train."""
    if kind == "trees":
        protocol: Any = hs.FederatedGBDT(rounds=size.of(2, 1), reveal_histograms=True)
        learner: Any = hs.learners.BoostedTrees()
    else:
        protocol = hs.FedAvg(rounds=1)
        learner = hs.learners.Softmax() if kind == "linear" else hs.learners.MLP()

    plan = hs.Plan(protocol, learner, target="y", variables=VARIABLES)
    with tempfile.TemporaryDirectory(prefix="hansa-bench-") as folder:
        for site in range(3):
            table[site::3].to_csv(Path(folder, f"site{site}.csv"), index=False)
        data = hs.data.load(f"csv:{folder}/*.csv")
        model = hs.simulate(plan, data, progress=False, baselines=False).artifact()

    trees = decode_trees(model.learner, model.params)
    if trees is None:
        return model
    return replace(model, params=encode_trees(replace(trees, trees=list(trees.trees) * 50)))


def fit_baseline(table: Any) -> Any:
    """Fit scikit-learn's pipeline."""
    from sklearn.compose import make_column_selector, make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder

    strings = make_column_selector(dtype_exclude="number")
    encoder = make_column_transformer((OneHotEncoder(sparse_output=False), strings), remainder=SimpleImputer())
    return make_pipeline(encoder, LogisticRegression()).fit(table.drop(columns=["day", "y"]), table["y"])


def predict_each(predict: Callable[[Any], Any], rows: Sequence[Any]) -> list[Any]:
    """Predict the rows one at a time."""
    return [predict(row) for row in rows]


def measure(size: Size) -> Figures:
    """Time ``predict_proba`` for each case.

    Raises:
        Disagreement: a row alone gets another class than in the table.
    """
    figures = []
    for kind, columns, classes in CASES:
        try:
            table = make_table(size.of(1500, 300), size.of(columns, 5), size.of(classes, 2))
            baseline = fit_baseline(table)
        except ImportError as error:
            raise Unavailable("pandas or scikit-learn is not installed") from error

        model = train(kind, table, size)
        sample = table.head(size.of(20, 2))
        records = sample.to_dict("records")
        frames = [sample[row : row + 1].drop(columns=["day", "y"]) for row in range(len(sample))]
        calls = {
            "hansa": partial(predict_each, model.predict_proba, records),
            "baseline": partial(predict_each, baseline.predict_proba, frames),
        }
        with warnings.catch_warnings(action="ignore"):
            if predict_each(model.predict, records) != [[label] for label in model.predict(sample)]:
                raise Disagreement(f"{kind}: single rows and their table have different predictions")
            seconds = time_interleaved(calls, size.of(3, 1))

        per_row = {name: 1000 * value / len(sample) for name, value in seconds.items()}
        name = f"learners/single_row/{kind}/{columns}"
        figures.append(Figure(name, per_row["hansa"], "ms", "scikit-learn pipeline", per_row["baseline"]))

    return figures
