"""learners/boosting and vertical/secureboost: gradient boosting on one table, and SecureBoost between two parties.

The table has 20,000 rows and ten features per party. A host's encrypted histograms are timed without transport and
checked against plaintext. ``/root`` covers encryption, histograms and decryption for a root node with 10,000 rows and
20 host features; ``/ahead`` excludes the encryptions of zero, which the guest can precompute.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from time import perf_counter, process_time
from typing import Any
from unittest.mock import patch

import numpy as np

import hansa as hs
from bench.clock import BlockTimer, time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level
from hansa.crypto.he.okamoto_uchiyama import okamoto_uchiyama_secret_key
from hansa.crypto.he.schemes import Scheme
from hansa.crypto.parallel import CORES_VARIABLE
from hansa.learners import GradientBoosting
from hansa.learners.boosting import kernels
from hansa.learners.boosting.grower import build_histograms, quantization_step, quantize
from hansa.vertical.secureboost.he_histograms import HistogramCipher
from hansa.vertical.secureboost.model import GuestTrees

ROWS = 20_000
COLUMNS = 20
BINS = 32


def make_table(rows: int, columns: int = COLUMNS) -> tuple[Array, Array]:
    """Return features, and binary labels that depend on half of them."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(rows, columns)).astype(np.float32)
    return x, (x[:, ::2].sum(axis=1) + rng.logistic(size=rows) > 0).astype(np.int64)


def measure_plaintext(size: Size) -> Figures:
    """Time the training of 20 trees on one table.

    Raises:
        Unavailable: scikit-learn is not installed.
    """
    try:
        from sklearn.ensemble import HistGradientBoostingClassifier
    except ImportError as error:
        raise Unavailable("scikit-learn is not installed") from error

    x, y = make_table(size.of(ROWS, 200))
    ours = hs.learners.GradientBoosting(rounds=20, max_leaves=31, max_depth=30, max_bins=256, validation_fraction=0.0)
    theirs = HistGradientBoostingClassifier(max_iter=20, early_stopping=False)
    seconds = time_interleaved({"ours": lambda: ours.train(x, y), "theirs": lambda: theirs.fit(x, y)}, size.of(5, 1))

    return [Figure("learners/boosting", seconds["ours"], "s", "scikit-learn", seconds["theirs"])]


def measure_secureboost(size: Size) -> Figures:
    """Time a host's histograms, a root node and a whole SecureBoost tree.

    Raises:
        Disagreement: the decrypted histograms differ from the plaintext ones.
    """
    rows = size.of(ROWS, 200)
    x, y = make_table(rows)
    return [_measure_histograms(rows, size), *measure_root_nodes(size), _measure_tree(x, y, size)]


def _measure_histograms(rows: int, size: Size) -> Figure:
    rng = np.random.default_rng(1)
    grad_hess = quantize(rng.uniform(size=(rows, 2)))
    codes = rng.integers(0, BINS, (COLUMNS // 2, rows)).astype(np.uint8)
    encryption = HistogramCipher("okamoto-uchiyama", "112-bit", rows, BINS)
    leaves = [np.arange(rows)]
    key, ciphertexts = encryption.encrypt_gradients(
        bytes(32), grad_hess, quantization_step(grad_hess), encryption.encrypt_zeros(bytes(32), bytes(32))
    )
    modulus = int.from_bytes(key[0], "little")

    def bare() -> None:
        """Multiply each row's ciphertext into its bin of each column."""
        from gmpy2 import mpz

        numbers = [mpz(int.from_bytes(row.tobytes(), "little")) for row in ciphertexts]
        n = mpz(modulus)
        for column in codes.tolist():
            sums = [mpz(1)] * BINS
            for bin_index, number in zip(column, numbers, strict=True):
                sums[bin_index] = sums[bin_index] * number % n

    counts, packed = encryption.build_histograms(key, ciphertexts, codes, leaves, bytes(32))
    totals = np.append(grad_hess.sum(axis=0), rows)[None]
    decrypted = encryption.decrypt_histograms(bytes(32), counts, packed, totals, quantization_step(grad_hess))
    if not np.array_equal(decrypted, build_histograms(codes, leaves, grad_hess, BINS)):
        raise Disagreement("decrypted histograms differ from the plaintext ones")

    seconds = time_interleaved(
        {"sums": lambda: encryption.build_histograms(key, ciphertexts, codes, leaves, bytes(32)), "bare": bare},
        size.of(5, 1),
    )
    return Figure("vertical/secureboost", seconds["sums"], "s", "bare multiplication loop", seconds["bare"])


def measure_root_nodes(size: Size) -> Figures:
    """Time a root node end to end under each encryption scheme.

    Raises:
        Disagreement: the decrypted histograms differ from the plaintext ones.
    """
    rows = size.of(10_000, 200)
    rng = np.random.default_rng(1)
    grad_hess = quantize(rng.uniform(size=(rows, 2)))
    codes = rng.integers(0, BINS, (COLUMNS, rows)).astype(np.uint8)
    step = quantization_step(grad_hess)
    totals = np.append(grad_hess.sum(axis=0), rows)[None]
    leaves = [np.arange(rows)]
    schemes: tuple[Scheme, ...] = ("okamoto-uchiyama", "paillier")
    kernels.expect_table(rows, len(codes))  # as a plaintext training does
    expected = build_histograms(codes, leaves, grad_hess, BINS)
    figures = Figures()

    def root(encryption: HistogramCipher, zeros: Array) -> Array:
        key, ciphertexts = encryption.encrypt_gradients(bytes(32), grad_hess, step, zeros)
        counts, packed = encryption.build_histograms(key, ciphertexts, codes, leaves, bytes(32))
        return encryption.decrypt_histograms(bytes(32), counts, packed, totals, step)

    for scheme in schemes:
        encryption = HistogramCipher(scheme, "112-bit", rows, BINS)
        make = partial(encryption.encrypt_zeros, bytes(32), bytes(32))
        zeros = make()
        if not np.array_equal(root(encryption, zeros), expected):
            raise Disagreement("decrypted histograms differ from the plaintext ones")

        seconds = time_interleaved(
            {
                "": partial(lambda how, make: root(how, make()), encryption, make),
                "/ahead": partial(root, encryption, zeros),
                "plain": lambda: build_histograms(codes, leaves, grad_hess, BINS),
            },
            size.of(3, 1),
        )
        name = f"vertical/secureboost/root/{scheme}"
        figures += [
            Figure(name + end, seconds[end], "s", "plaintext histograms", seconds["plain"]) for end in ("", "/ahead")
        ]

    return figures


@dataclass(frozen=True)
class TrainingTime:
    """The time of a SecureBoost training for both parties together, excluding PSI.

    Args:
        tree: the wall time per tree, in seconds.
        setup: the remaining wall time: binning, key generation, precomputed tables or the OT setup.
        cores: the CPU time of the process and its children, divided by the wall time.
        log_loss: the final training loss.
    """

    tree: float
    setup: float
    cores: float
    log_loss: float


def time_secureboost(
    guest: Array, host: Array, y: Array, trees: GradientBoosting, size: Size, **settings: Any
) -> TrainingTime:
    """Train at least three trees with a fresh key; ``settings`` are those of the protocol.

    The first and the last tree do not count towards the time per tree: the guest precomputes each tree's encryptions of
    0 during the previous one.
    """
    ids = np.arange(len(y))
    parties = {"guest": hs.data.arrays(guest, y.astype(np.int64), ids=ids), "host": hs.data.arrays(host, None, ids=ids)}
    aligned = hs.simulate(hs.Plan(hs.vertical.PSI()), parties, progress=False)
    level: Level = "toy" if size.quick else "112-bit"
    boosting = hs.vertical.SecureBoost(trees=trees, test=0.0, security_level=level, **settings)
    okamoto_uchiyama_secret_key.cache_clear()
    plan = hs.Plan(boosting, inputs={"alignment": "run:aligned"})
    timer = BlockTimer(1, 1, clock=perf_counter)
    cpu = sum(os.times()[:4])
    start = perf_counter()
    run = hs.simulate(plan, parties, inputs={"alignment": aligned}, trackers=[timer], progress=False)
    seconds = perf_counter() - start
    cpu = sum(os.times()[:4]) - cpu
    model = run.raise_if_failed().results["guest"]
    tree = float(np.mean(timer.seconds[:-1]))
    assert isinstance(model, GuestTrees)
    margins = (2 * model.labels.array - 1) * model.scores.array[:, 0]

    return TrainingTime(tree, seconds - trees.rounds * tree, cpu / seconds, float(np.logaddexp(0, -margins).mean()))


def _measure_tree(x: Array, y: Array, size: Size) -> Figure:
    ids = np.arange(len(x))
    half = COLUMNS // 2
    parties = {"guest": hs.data.arrays(x[:, :half], y, ids=ids), "host": hs.data.arrays(x[:, half:], None, ids=ids)}
    aligned = hs.simulate(hs.Plan(hs.vertical.PSI()), parties)

    joined = hs.learners.GradientBoosting(rounds=1, max_depth=5, max_bins=BINS, validation_fraction=0.0)
    seconds = list[float]()

    def time_plaintext_tree() -> None:
        start = process_time()
        joined.train(x, y)
        seconds.append(process_time() - start)

    timer = BlockTimer(1, 1, time_plaintext_tree)
    trees = replace(joined, rounds=size.of(6, 2))
    plan = hs.Plan(hs.vertical.SecureBoost(trees=trees), inputs={"alignment": "run:aligned"})
    with patch.dict(os.environ, {CORES_VARIABLE: "1"}):  # the CPU clock does not count forked children
        hs.simulate(plan, parties, inputs={"alignment": aligned}, trackers=[timer], progress=False)
    return Figure("vertical/secureboost/tree", timer.seconds_per_round, "s", "plaintext, joined table", median(seconds))
