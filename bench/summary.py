"""The table of ``docs/reference/results.md``: one ratio for each kind of work, whether or not Hansa wins."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

PAGE: Final = Path(__file__).resolve().parents[1] / "docs" / "reference" / "results.md"
TOLERANCE: Final = 1.1
"""Two speeds within this factor count as equal, since repeated measurements differ by more."""


@dataclass(frozen=True)
class Row:
    """The words of one row.

    Args:
        work: what is timed.
        baseline: what it is compared with.
        section: the anchor of the section that has the method and the absolute values.
    """

    work: str
    baseline: str
    section: str


class Result(NamedTuple):
    """Hansa's value divided by the baseline's, and the unit of both."""

    ratio: float
    unit: str


_HEADER: Final = "| work | baseline | Hansa's speed |\n| -- | -- | -- |\n"
_TABLE: Final = re.compile(r"^\| work +\|.*\n(\|.*\n)*", re.MULTILINE)
_LOOP: Final = "a tight PyTorch loop"
_SIMULATION: Final = "simulation-throughput"
_ARCHITECTURES: Final = "recurrent-attention-and-residual-models"
_PEERS: Final = "comparison-with-other-frameworks"
_DEPLOYED: Final = "deployed-jobs"

ROWS: Final = {
    "simulation/logistic": Row("Simulating logistic regression", _LOOP, _SIMULATION),
    "simulation/cnn": Row("Simulating a small CNN", _LOOP, _SIMULATION),
    "simulation/architectures/transformer": Row("Simulating a small transformer", _LOOP, _ARCHITECTURES),
    "simulation/architectures/batch_norm": Row("Simulating a small residual CNN", _LOOP, _ARCHITECTURES),
    "simulation/architectures/lstm": Row("Simulating an LSTM of 64 units", _LOOP, _ARCHITECTURES),
    "simulation/architectures/wide_lstm": Row("Simulating an LSTM of 256 units", _LOOP, _ARCHITECTURES),
    "learners/jax/cnn": Row("Training a CNN in JAX", "a jitted JAX loop", "local-training"),
    "learners/jax/mlp": Row("Training a large MLP in JAX", "a jitted JAX loop", "local-training"),
    "peers/cifar10/flower": Row("Simulating CIFAR-10 on two cores", "Flower", _PEERS),
    "peers/cifar10/pfl": Row("Simulating CIFAR-10 on one core", "pfl-research", _PEERS),
    "simulation/secure_sum": Row("Simulating with emulated secure aggregation", "a plain mean", _SIMULATION),
    "peers/deployed/small/nvflare": Row("A deployed job with a small model", "NVFlare, the faster peer", _DEPLOYED),
    "peers/deployed/large/nvflare": Row("A deployed job with a 100 MB model", "NVFlare, the faster peer", _DEPLOYED),
    "deployment/small_round": Row("A round with a 1 kB model", "raw TLS", "deployment"),
    "deployment/large_round": Row("A round with a 100 MB model", "raw TLS", "deployment"),
    "deployment/query": Row("A query over four nodes", "importing NumPy", "deployment"),
    "data/tables": Row("Loading a CSV file of 100,000 rows", "pandas", "loading-tables"),
    "learners/boosting": Row("Gradient boosting at one site", "scikit-learn", "local-training"),
    "horizontal/proposed_trees": Row(
        "Secure boosted trees at three simulated sites", "XGBoost on the pooled rows", "local-training"
    ),
    "peers/xgboost_federated": Row(
        "Secure boosted trees with a round trip of 50 ms",
        "XGBoost's federated mode, which sums in the open",
        "secure-trees-on-nodes",
    ),
    "vertical/schemes": Row("SecureBoost with Okamoto-Uchiyama", "Hansa on the joined table", "vertical-fl"),
    "peers/xgboost/transfer": Row(
        "SecureBoost with oblivious transfer, under a looser policy", "XGBoost on the joined table", _PEERS
    ),
}
"""The rows, by the name of their figure."""


def describe_ratio(result: Result) -> str:
    """Say how Hansa's speed compares, since a high ratio is good for a throughput and bad for a time.

    >>> describe_ratio(Result(2.5, "updates/s"))
    '2.5 times as fast'
    >>> describe_ratio(Result(2.5, "ms"))
    'takes 2.5 times as long'
    >>> describe_ratio(Result(0.95, "updates/s"))
    'about equal (0.95 times as fast)'
    """
    is_throughput = result.unit.endswith("/s")
    speedup = result.ratio if is_throughput else 1 / result.ratio

    if speedup > TOLERANCE:
        return f"{_format_factor(speedup)} times as fast"
    if speedup < 1 / TOLERANCE:
        return f"takes {_format_factor(1 / speedup)} times as long"
    return f"about equal ({speedup:.2f} times as fast)"


def _format_factor(factor: float) -> str:
    return f"{factor:.1f}" if factor < 10 else f"{factor:,.0f}"


def update_summary(page: str, results: Mapping[str, Result]) -> str:
    """Return ``page`` with its table written from ``results``, which has an entry for each of :data:`ROWS`.

    Raises:
        SystemExit: the page has no such table.
    """
    old_table = _TABLE.search(page)
    if old_table is None:
        raise SystemExit(f"the summary has no table; add one that starts with:\n{_HEADER}")

    table = _HEADER
    for name, row in ROWS.items():
        link = f"[{row.work}](../../bench/performance.md#{row.section})"
        table += f"| {link} | {row.baseline} | {describe_ratio(results[name])} |\n"

    return page[: old_table.start()] + table + page[old_table.end() :]
