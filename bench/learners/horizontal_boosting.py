"""horizontal/boosting: what secure aggregation adds to horizontal GBDT, in the simulator.

Three clients hold a table of 30,000 rows and 60 features, and grow trees of depth 6 on 255 bins. The figures are the CPU
time of all parties together, without evaluation: for one tree, and for the search for bin edges that precedes the first.
The baseline of both is one tree with plaintext sums. Both runs must give the same model, bit for bit.

horizontal/pooled_boosting compares a whole secure run with XGBoost on the pooled rows, with the same settings: 20 trees of depth 6
on 255 bins, for 200,000 rows and 40 features, of which 15 are binary. Hansa's time includes that which a new process needs to load
its compiled kernels.

horizontal/proposed_trees compares the default job on such a table with XGBoost at its own defaults, and with itself on ten times
the rows. Both train on four fifths of the rows. The outcome has interactions, so that an additive model does not suffice.
"""

from __future__ import annotations

import subprocess
import sys
import time
from statistics import median
from typing import Any, NamedTuple

import numpy as np

import hansa as hs
from bench.clock import BlockTimer, time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.learners.boosting import make_table
from hansa.core.params import Params
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array

ROWS = 30_000
COLUMNS = 60
DEPTH = 6
BINS = 255
PARTIES = 3
_LOAD_KERNELS = """
import time, hansa.learners.boosting
start = time.process_time()
from hansa.learners.boosting import compiled_kernels
for kernel in vars(compiled_kernels).values():
    if isinstance(kernel, compiled_kernels.Kernel):
        kernel.load()
print(time.process_time() - start)
"""


class Timing(NamedTuple):
    """A run's model, and its CPU seconds per tree and for everything before the first tree."""

    model: Params
    tree: float
    setup: float


def time_run(aggregation: Aggregation[Any, Any], size: Size, parties: int = PARTIES) -> Timing:
    """Train on a table of normal features, whose labels depend on half of them."""
    x, y = make_table(size.of(ROWS, 300), size.of(COLUMNS, 4))
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=parties, test=0.0)
    protocol = hs.FederatedGBDT(
        rounds=size.of(6, 2), reveal_histograms=True, evaluation=hs.Evaluation(every=0, parties=0)
    )
    trees = hs.learners.BoostedTrees(max_depth=size.of(DEPTH, 2), max_bins=BINS, colsample_bynode=1.0)
    plan = hs.Plan(protocol, trees, aggregation)
    timer = BlockTimer(rounds=1, warm=1)
    run = hs.simulate(plan, data, trackers=[timer], progress=False)

    return Timing(run.params, timer.seconds_per_round, timer.first - timer.seconds_per_round)


def measure(size: Size) -> Figures:
    """Time alternating runs with plaintext and with secure sums.

    Raises:
        Disagreement: their models differ.
    """
    aggregations: tuple[Aggregation[Any, Any], ...] = (hs.mean(), hs.clip(1.0) | hs.secure_sum())
    plain, secure = zip(*([time_run(each, size) for each in aggregations] for _ in range(size.of(5, 1))), strict=True)
    if not secure[0].model.equals(plain[0].model):
        raise Disagreement("the trees from secure sums differ from those from plaintext sums")

    name = "horizontal/boosting"
    baseline = ("one tree with plaintext sums", median(run.tree for run in plain))

    return [
        Figure(name, median(run.tree for run in secure), "s", *baseline),
        Figure(f"{name}/bins", median(run.setup for run in secure), "s", *baseline),
    ]


def make_mixed_table(rows: int, columns: int, binary: int) -> tuple[Array, Array]:
    """Return features of which the last ``binary`` are 0 or 1, from rare to balanced, and labels that depend on both kinds."""
    x, y = make_table(rows, columns)
    x[:, -binary:] = x[:, -binary:] > np.linspace(0.0, 2.0, binary)
    return x, y


def measure_against_xgboost(size: Size) -> Figures:
    """Time a secure run and XGBoost's training, each from the raw table to the model.

    Raises:
        Unavailable: XGBoost is not installed.
    """
    try:
        from xgboost import XGBClassifier
    except ImportError as error:
        raise Unavailable("XGBoost is not installed") from error

    x, y = make_mixed_table(size.of(200_000, 300), size.of(40, 4), binary=size.of(15, 2))
    rounds = size.of(20, 2)
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=PARTIES, test=0.0)
    trees = hs.learners.BoostedTrees(max_depth=DEPTH, max_bins=BINS, colsample_bynode=1.0)
    plan = hs.Plan(hs.FederatedGBDT(rounds=rounds, propose_trees=False), trees, hs.secure_sum())
    pooled = XGBClassifier(
        n_estimators=rounds, max_depth=DEPTH, max_bin=trees.max_bins, learning_rate=trees.learning_rate, n_jobs=1
    )

    seconds = time_interleaved(
        {"ours": lambda: hs.simulate(plan, data, progress=False), "theirs": lambda: pooled.fit(x, y)},
        size.of(3, 1),
    )
    loading = float(subprocess.check_output([sys.executable, "-c", _LOAD_KERNELS]))

    name = "horizontal/pooled_boosting"
    baseline = ("XGBoost, pooled rows", seconds["theirs"])
    return [Figure(name, seconds["ours"] + loading, "s", *baseline), Figure(f"{name}/loading", loading, "s", *baseline)]


def make_interacting_table(rows: int, columns: int) -> tuple[Array, Array]:
    """Return features of which three eighths are 0 or 1, and labels that depend on single features, products and thresholds."""
    x, _ = make_mixed_table(rows, columns, binary=3 * columns // 8)
    rng = np.random.default_rng(1)
    linear = x @ rng.normal(0, 0.25, columns).astype(np.float32)
    risk = linear + x[:, 0] * x[:, 1] + 2 * (x[:, 2] > 0.5) * x[:, -1] - np.abs(x[:, 3]) * x[:, -3]
    return x, (risk + rng.logistic(size=rows) > np.median(risk)).astype(np.int64)


def measure_proposed_trees(size: Size) -> Figures:
    """Time the default job and XGBoost's training, and score both on the same new rows.

    Raises:
        Unavailable: XGBoost is not installed.
    """
    try:
        from xgboost import XGBClassifier
    except ImportError as error:
        raise Unavailable("XGBoost is not installed") from error
    from sklearn.metrics import roc_auc_score

    rows = size.of(200_000, 600)
    x, y = make_interacting_table(11 * rows, size.of(40, 8))
    new_x, new_y = x[-rows // 4 :], y[-rows // 4 :]

    plan = hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum())
    pooled = XGBClassifier(n_jobs=1)
    models = {}

    def train(count: int) -> None:
        data = hs.data.arrays(x[:count], y[:count]).partition(hs.data.IID(), parties=PARTIES)
        models[count] = hs.simulate(plan, data, progress=False).params

    trained = slice(4 * rows // 5)
    sides = {"ours": lambda: train(rows), "theirs": lambda: pooled.fit(x[trained], y[trained])}
    seconds = time_interleaved(sides, size.of(3, 1))

    start = time.process_time()
    train(10 * rows)
    larger_seconds = time.process_time() - start

    auc = roc_auc_score(new_y, plan.learner.predict(models[rows], new_x))
    pooled_auc = roc_auc_score(new_y, pooled.predict_proba(new_x)[:, 1])

    name = "horizontal/proposed_trees"
    return [
        Figure(name, seconds["ours"], "s", "XGBoost, pooled rows", seconds["theirs"]),
        Figure(f"{name}/auc", auc, "AUC", "XGBoost, pooled rows", pooled_auc),
        Figure(f"{name}/rows", larger_seconds, "s", "a tenth of the rows", seconds["ours"]),
    ]
