"""vertical/mpc_regression: 100 SGD steps on secret shares, by two parties and a dealer, without transport.

There are 10,000 rows, 10 features per party and batches of 1,000. The baseline is plaintext SGD on the joined table,
and the weights must agree. ``/l1`` adds an L1 penalty and ``/counts`` is Poisson regression. ``/numbers`` generates
one epoch's Beaver triples under homomorphic encryption, against a trusted dealer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Literal

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level
from hansa.crypto.mpc.beaver import sum_shares
from hansa.vertical.linear.he_beaver_triples import TripleGenerator
from hansa.vertical.linear.mpc_epoch import FEATURE_BITS, WEIGHT_BITS, EpochParams
from hansa.vertical.linear.mpc_sgd import SharedSGD

ROWS = 10_000
BATCH = 1_000
EPOCHS = 10
NAMES = ("guest", "host")
COLUMNS = 10
SEEDS = {name: name.encode().ljust(32) for name in NAMES}


def measure(size: Size) -> Figures:
    """Measure ten epochs of ten steps."""
    rows = size.of(ROWS, 200)
    batch = rows * BATCH // ROWS
    rng = np.random.default_rng(0)
    fixed_point = np.rint(rng.normal(size=(rows, 2 * COLUMNS)) * 2**FEATURE_BITS).astype(np.int64)
    y = (fixed_point.sum(axis=1) / 2**FEATURE_BITS + rng.normal(size=rows) > 0).astype(float)

    ends = tuple(range(batch, rows + 1, batch))
    figures = list[Figure]()
    kinds: tuple[tuple[str, Literal["linear", "poisson"], float, float], ...] = (
        ("", "linear", 0.125, 0.0),
        ("/l1", "linear", 0.125, 0.01),
        ("/counts", "poisson", 0.1, 0.0),
    )
    for name, family, rate, l1 in kinds:
        epochs = [
            EpochParams(dict.fromkeys(NAMES, COLUMNS), ends, family, rate, epoch, l1) for epoch in range(1, EPOCHS + 1)
        ]
        sides = {
            "shared": partial(_train_on_shares, epochs, fixed_point, y),
            "plain": partial(_train_plaintext, epochs, fixed_point / 2.0**FEATURE_BITS, y),
        }
        if not np.allclose(sides["shared"](), sides["plain"](), atol=1e-3):
            raise Disagreement("the MPC weights differ from the plaintext ones")

        seconds = time_interleaved(sides, size.of(5, 1))
        values = 1e3 * seconds["shared"], "ms", "plaintext, joined table", 1e3 * seconds["plain"]
        figures.append(Figure(f"vertical/mpc_regression{name}", *values))

    return [*figures, _measure_triples(ends, size)]


def _train_plaintext(epochs: Sequence[EpochParams], x: Array, y: Array) -> Array:
    # the intercept is not penalized
    weights = np.zeros(2 * COLUMNS)
    penalized = np.arange(2 * COLUMNS) != COLUMNS - 1
    for epoch in epochs:
        for part in epoch.batches:
            score = x[part] @ weights
            residuals = np.exp(score) - y[part] / y.mean() if epoch.family == "poisson" else score - y[part]
            weights -= epoch.rate * (x[part].T @ residuals) / len(score)
            weights -= np.clip(weights, -epoch.rate * epoch.l1, epoch.rate * epoch.l1) * penalized

    return weights


def _train_on_shares(epochs: Sequence[EpochParams], fixed_point: Array, y: Array) -> Array:
    blocks = {
        name: np.ascontiguousarray(part) for name, part in zip(NAMES, np.split(fixed_point, 2, axis=1), strict=True)
    }
    weights = {name: np.zeros(2 * COLUMNS, np.uint64) for name in NAMES}

    for epoch in epochs:
        dealt = epoch.deal(SEEDS)
        targets = {"guest": epoch.targets(y)}
        triples = {name: epoch.numbers(name, seed, dealt[name]) for name, seed in SEEDS.items()}
        sides = {
            name: SharedSGD(epoch, name, triples[name], blocks[name], targets.get(name), weights[name])
            for name in NAMES
        }
        matrices = _exchange({name: side.mask_features() for name, side in sides.items()})
        for name, side in sides.items():
            side.receive(matrices[name])

        for step in range(len(epoch.ends)):
            _step(sides, epoch, step)

        weights = {name: side.weights for name, side in sides.items()}
    return sum_shares(weights.values()).view(np.int64) / 2.0**WEIGHT_BITS


def _step(sides: Mapping[str, SharedSGD], epoch: EpochParams, step: int) -> None:
    masked_weights = _exchange({name: next(iter(side.mask_weights(step).values())) for name, side in sides.items()})
    for name, side in sides.items():
        side.score(step, masked_weights[name])

    if epoch.family == "poisson":
        scores = _exchange({name: side.mask_scores(step) for name, side in sides.items()})
        for name, side in sides.items():
            side.predict(scores[name])

    residuals = _exchange({name: side.mask_residuals(step) for name, side in sides.items()})
    moves = _exchange({name: side.mask_step(step, residuals[name]) for name, side in sides.items()})
    for name, side in sides.items():
        side.apply_step(step, moves[name])

    if epoch.l1:
        shrinking = {name: side.shrinkage(step) for name, side in sides.items()}
        masked = _exchange({name: shrinkage.mask() for name, shrinkage in shrinking.items()})
        sums = _exchange({name: shrinkage.compare(masked[name].values()) for name, shrinkage in shrinking.items()})
        for name, side in sides.items():
            side.weights = shrinking[name].finish(sums[name].values())


def _exchange(sent: Mapping[str, Array]) -> dict[str, dict[str, Array]]:
    """Deliver each party's message to the other."""
    return {name: {other: sent[other]} for name, other in (NAMES, NAMES[::-1])}


def _measure_triples(ends: tuple[int, ...], size: Size) -> Figure:
    level: Level = "toy" if size.quick else "112-bit"
    epochs = TripleGenerator.epochs_per_plaintext("okamoto-uchiyama", level)
    first, *others = (
        EpochParams(dict.fromkeys(NAMES, COLUMNS), ends, "logistic", 0.5, epoch) for epoch in range(epochs)
    )
    epoch_params = first, *others
    features = np.rint(np.random.default_rng(0).normal(size=(ends[-1], COLUMNS)) * 2**first.feature_bits).astype(
        np.int64
    )

    def encrypted() -> None:
        guest, host = (
            TripleGenerator(epoch_params, name, seed, seed[::-1], "okamoto-uchiyama", level, features)
            for name, seed in SEEDS.items()
        )
        requests = guest.request(), host.request()
        guest.numbers(host.respond(*requests[0]))
        host.numbers(guest.respond(*requests[1]))

    seconds = time_interleaved({"encrypted": encrypted, "dealt": lambda: first.deal(SEEDS)}, size.of(3, 1))
    epoch_seconds = seconds["encrypted"] / epochs
    return Figure("vertical/mpc_regression/numbers", epoch_seconds, "s", "trusted dealer", seconds["dealt"])
