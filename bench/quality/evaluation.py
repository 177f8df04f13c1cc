"""quality/evaluation: the headline that a run reports, against the same model's score on fresh rows.

Each generated study has three sites and 400 to 1,500 rows, and trains the starter's trees, which stop early on the very
rows that give the headline. Half of the studies classify, and half predict a number.
"""

from __future__ import annotations

from typing import Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.core.tensor import Array
from hansa.learners import BoostedTrees

COLUMNS: Final = 5
FRESH_ROWS: Final = 30_000


def draw_rows(rng: np.random.Generator, rows: int, is_regression: bool) -> tuple[Array, Array]:
    """Return the rows of a new study, whose signal has a random strength and an interaction."""
    x = rng.normal(size=(rows, COLUMNS)).astype(np.float32)
    signal = rng.uniform(0.2, 1.0) * (x @ rng.normal(size=COLUMNS) + x[:, 0] * x[:, 1])
    if is_regression:
        return x, signal + rng.normal(size=rows)

    return x, (signal + rng.logistic(size=rows) > rng.uniform(0, 2)).astype(np.int64)


def run_study(seed: int, is_regression: bool) -> tuple[float, bool]:
    """Return the reported headline minus the score on fresh rows, and whether the interval covers that score."""
    from sklearn.metrics import r2_score, roc_auc_score  # the other suites must not pay for it

    rng = np.random.default_rng([seed, is_regression])
    x, y = draw_rows(rng, FRESH_ROWS + int(rng.integers(400, 1500)), is_regression)
    sites = hs.data.arrays(x[FRESH_ROWS:], y[FRESH_ROWS:]).partition(hs.data.IID(), parties=3, seed=seed)

    # Secure aggregation gives the same trees and totals, and takes longer.
    protocol = hs.FederatedGBDT(propose_trees=True, reveal_histograms=True, evaluation=hs.Evaluation(every=0))
    learner = BoostedTrees(loss="squared_error" if is_regression else "log_loss")
    run = hs.simulate(hs.Plan(protocol, learner), sites, seed=seed, workers=1)

    (assessment,) = run.assessments
    assert run.params is not None and assessment.interval is not None
    score = r2_score if is_regression else roc_auc_score
    fresh = score(y[:FRESH_ROWS], learner.predict(run.params, x[:FRESH_ROWS]))

    low, high = assessment.interval
    return assessment.metrics[assessment.headline] - fresh, low <= fresh <= high


def measure(size: Size) -> Figures:
    """Measure the coverage of the interval, and the mean excess of the headline."""
    figures = Figures()
    for name, is_regression in (("auc", False), ("r2", True)):
        excess, is_covered = np.array([run_study(seed, is_regression) for seed in range(size.of(100, 2))]).T
        error = float(excess.std(ddof=1) / np.sqrt(len(excess)))

        suite = f"quality/evaluation/{name}"
        figures.append(Figure(f"{suite}/coverage", float(is_covered.mean()), "share", "the stated level", 0.95))
        figures.append(Figure(f"{suite}/bias", float(excess.mean()), "score", "its standard error", error))

    return figures
