"""peers/byzfl and peers/flower_rules: robust aggregation rules against ByzFL's and Flower's.

Both sides aggregate the same 21 vectors of 1,000,000 float32 values with f = 4, on one thread, timed by CPU time.
Hansa's time includes its verdict on each client. The aggregates must agree within 1e-5.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from time import process_time
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Disagreement, Figure, Size
from bench.peers import FLOWER_SUM, TORCH, Peer, ensure_environment, run
from hansa.aggregation.robust import RuleContext, Vectors
from hansa.core.protocol import NOTHING
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads

PARTIES = 21
FAULTY = 4
LENGTH = 1_000_000
REPEATS = 3
TOLERANCE: Final = 1e-5

# Without ByzFL's other requirements, which bring a build of torch of several gigabytes; its aggregators need none of them.
_TORCH_DEPENDENCIES = (
    "filelock",
    "typing-extensions",
    "sympy",
    "mpmath",
    "networkx",
    "jinja2",
    "markupsafe",
    "fsspec",
    "setuptools",
)
BYZFL = Peer(
    "byzfl",
    [["--no-deps", "byzfl==0.0.11", TORCH, "numpy", "scipy", *_TORCH_DEPENDENCIES]],
    "byzfl_run.py",
    process_time,
)
FLOWER_RULES = Peer(FLOWER_SUM.name, FLOWER_SUM.requirements, "flower_rules_run.py", process_time)

RULES: Final[Mapping[str, tuple[Any, ...]]] = {
    "krum": (hs.krum(FAULTY),),
    "median": (hs.median(),),
    "trimmed_mean": (hs.trimmed_mean(FAULTY),),
    "meamed": (hs.meamed(FAULTY),),
    "nnm": (hs.nnm(FAULTY), hs.trimmed_mean(FAULTY)),
}
"""The stages of each rule; the last is the rule itself."""
BYZFL_RULES: Final = {**RULES, "krum": (hs.krum(FAULTY - 1),)}
"""ByzFL's Krum scores one more neighbour than the paper's, which equals Hansa's with f - 1."""


def measure_byzfl(size: Size) -> Iterator[Figure]:
    """Measure the rules of ByzFL."""
    return _compare_rules(BYZFL, BYZFL_RULES, "peers/byzfl", size)


def measure_flower_rules(size: Size) -> Iterator[Figure]:
    """Measure the rules of Flower."""
    return _compare_rules(FLOWER_RULES, RULES, "peers/flower_rules", size)


def aggregate(stages: Sequence[Any], rows: Array) -> tuple[Array, float]:
    """Return a pipeline's aggregate, and its fastest time over a few repeats."""
    *mixing, last = stages
    comparison = RuleContext(
        [f"party-{number}" for number in range(len(rows))], last.count_byzantine(len(rows)), Key.root(0), NOTHING
    )
    times = []
    delta = rows[0]
    for _ in range(REPEATS):
        start = process_time()
        combined, _ = last.judged(Vectors(list(rows)), comparison, mixing)
        times.append(process_time() - start)
        delta = combined.delta

    return delta, min(times)


def _compare_rules(peer: Peer, rules: Mapping[str, Sequence[Any]], figure: str, size: Size) -> Iterator[Figure]:
    python = ensure_environment(peer)
    length = size.of(LENGTH, 1000)
    rows = np.random.default_rng(0).standard_normal((PARTIES, length), dtype=np.float32)

    # Vary the norms; otherwise rounding would decide the nearest neighbours in so many dimensions.
    rows *= np.linspace(1, 2, PARTIES, dtype=np.float32)[:, None]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "aggregates.npz"
        theirs = run(peer, python, [str(path), *map(str, (PARTIES, FAULTY, length, REPEATS))])
        with np.load(path) as file:
            aggregates = {name: file[name] for name in file.files}

    with limit_threads(1):
        for name, expected in aggregates.items():
            actual, seconds = aggregate(rules[name], rows)
            max_error = float(np.abs(actual - expected).max())
            if max_error > TOLERANCE:
                raise Disagreement(f"{figure}: the aggregates by {name} differ by {max_error:.2g}")
            reference = f"{figure.partition('/')[2].partition('_')[0]} {theirs['version']}"
            yield Figure(f"{figure}/{name}", 1e3 * seconds, "ms", reference, 1e3 * theirs["seconds"][name])
