"""quality/boosting: horizontal boosted trees and a random forest over three banks, against XGBoost on the pooled rows.

FATE's horizontal default_credit data has 24,000 training rows and 6,000 test rows for the AUC. XGBoost uses the same
settings. Federated XGBoost, by bagging or cyclic training, is compared with the mean of the single-bank models.

Data: see :mod:`bench.quality.split_learning`.
"""

from __future__ import annotations

import importlib
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size, Unavailable
from bench.quality.fate_tables import read_fate_table
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.learners import BoostedTrees
from hansa.learners.metrics import roc_auc

BANKS: Final = ("guest", "host_1", "host_2")
BOOSTED: Final = (50, BoostedTrees(max_depth=4, learning_rate=0.2, colsample_bynode=1.0))
FOREST: Final = (
    1,
    BoostedTrees(max_depth=8, learning_rate=1.0, num_parallel_tree=50, subsample=0.6, colsample_bynode=0.4),
)
"""The rounds and the trees of each model."""


def read_tables(names: tuple[str, ...]) -> tuple[Array, Array]:
    """Return the features and labels of the named tables, concatenated."""
    x = list[Array]()
    y = list[Array]()
    for name in names:
        header, values = read_fate_table(f"default_credit_homo_{name}")
        x.append(values[:, header.index("x0") :].astype(np.float32))
        y.append(values[:, header.index("y")].astype(np.int64))

    return np.concatenate(x), np.concatenate(y)


def partition(x: Array, y: Array) -> FederatedData:
    """Partition the rows among the three banks."""
    return hs.data.arrays(x, y).partition(hs.data.IID(), parties=len(BANKS), test=0.0)


def train_and_predict(banks: FederatedData, rounds: int, trees: Any, test: Array, **how: Any) -> Array:
    """Train federated trees, and return their predictions for ``test``."""
    no_evaluation = hs.Evaluation(every=0, parties=0)

    # Secure aggregation gives the same trees, bit for bit, and takes longer.
    run = hs.simulate(
        hs.Plan(hs.FederatedGBDT(rounds=rounds, reveal_histograms=True, evaluation=no_evaluation, **how), trees), banks
    )
    params = run.raise_if_failed().params
    assert params is not None
    predictions: Array = trees.predict(params, test)

    return predictions


def measure(size: Size) -> Figures:
    """Measure the models.

    Raises:
        Unavailable: the data or XGBoost are not there.
    """
    try:
        xgboost: Any = importlib.import_module("xgboost")
    except ImportError as error:
        raise Unavailable("XGBoost is not installed") from error

    max_rows = size.of(24_000, 600)
    test, truth = read_tables(("test",))
    x, y = (part[:max_rows] for part in read_tables(BANKS))
    subsampling = {"subsample": FOREST[1].rows, "colsample_bynode": FOREST[1].columns}

    baselines = {
        "": xgboost.XGBClassifier(n_estimators=BOOSTED[0], max_depth=4, learning_rate=0.2, tree_method="hist"),
        "/forest": xgboost.XGBRFClassifier(
            n_estimators=FOREST[1].forest, max_depth=8, tree_method="hist", **subsampling
        ),
    }
    figures = Figures()
    banks = partition(x, y)
    for (name, model), (rounds, trees) in zip(baselines.items(), (BOOSTED, FOREST), strict=True):
        pooled = model.fit(x, y).predict_proba(test)[:, 1].astype(np.float64)
        auc = roc_auc(truth, train_and_predict(banks, rounds, trees, test))
        figures.append(Figure(f"quality/boosting{name}", auc, "AUC", "XGBoost, pooled data", roc_auc(truth, pooled)))

    rows = [banks.shard(index).train for index in range(len(BANKS))]
    local_aucs = [
        roc_auc(truth, baselines[""].fit(local.x, local.y).predict_proba(test)[:, 1].astype(np.float64))
        for local in rows
    ]
    learner = hs.learners.XGBoost({"objective": "binary:logistic", "max_depth": 4, "learning_rate": 0.2})
    for mode in ("bagging", "cyclic"):
        auc = roc_auc(truth, train_and_predict(banks, BOOSTED[0], learner, test, **{mode: True}))
        figures.append(
            Figure(f"quality/boosting/{mode}", auc, "AUC", "XGBoost at one bank", float(np.mean(local_aucs)))
        )

    return figures
