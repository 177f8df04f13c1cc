"""vertical/schemes: SecureBoost's trees of depth 6 under each scheme. A new node allows only textbook Paillier.

Each training runs in a process of its own, so that it pays for its key and its tables.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Size
from bench.learners.boosting import make_table
from bench.quality.vertical import read_features
from hansa.core.durations import Workload
from hansa.core.examples import Examples
from hansa.crypto.he.additive import Level
from hansa.crypto.parallel import CORES_VARIABLE

ROOT: Final = Path(__file__).resolve().parents[2]
_SCRIPT: Final = Path(__file__).with_name("secureboost_run.py")


def measure(size: Size) -> Iterator[Figure]:
    """Time five trees on 10,000 rows of ``default_credit`` under each scheme, and compare a rehearsal's estimate.

    Raises:
        Disagreement: two trainings gave different trees.
    """
    if size.quick:  # a smoke test does not need the data set
        x, y = make_table(100)
        guest, host = np.split(x, [18], axis=1)
    else:
        guest, host, y = read_features("default_credit", 10_000)

    rounds = size.of(5, 1)
    level: Level = "toy" if size.quick else "112-bit"

    with tempfile.TemporaryDirectory() as folder:
        table = Path(folder) / "table.npz"
        np.savez(table, guest=guest, host=host, y=y)
        digests = set()

        def train(scheme: str) -> float:
            environment = {**os.environ, "PYTHONPATH": str(ROOT / "src"), CORES_VARIABLE: "1"}
            command = [sys.executable, str(_SCRIPT), str(table), str(rounds), scheme, level]
            result = json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)
            digests.add(result["digest"])
            if len(digests) > 1:
                raise Disagreement(f"the trees under {scheme} differ from those of the other trainings")
            return float(result["seconds"]) / rounds

        okamoto_uchiyama = train("okamoto-uchiyama")

        # These are the trees of secureboost_run.py.
        trees = hs.learners.GradientBoosting(rounds=rounds, max_depth=6, max_bins=64, validation_fraction=0.0)
        joined = np.concatenate([guest, host], axis=1)[: round(0.8 * len(y))]  # SecureBoost holds out the rest
        seconds = time_interleaved({"": lambda: trees.train(joined, y[: len(joined)].astype(np.int64))}, size.of(3, 1))
        yield Figure("vertical/schemes", okamoto_uchiyama, "s/tree", "plaintext, joined table", seconds[""] / rounds)

        textbook = train("textbook-paillier")
        yield Figure("vertical/schemes/textbook-paillier", textbook, "s/tree", "Okamoto-Uchiyama", okamoto_uchiyama)

        ids = np.arange(len(y))
        workload = Workload({"guest": [Examples(guest, y, ids=ids)], "host": [Examples(host, ids=ids)]}, rounds, 1, 0)
        protocol = hs.vertical.SecureBoost(trees=trees, scheme="textbook-paillier", security_level=level)
        estimate = protocol.estimate_seconds(workload) / rounds
        yield Figure("vertical/schemes/estimate", estimate, "s/tree", "measured", textbook)

        for scheme in ("paillier", "oblivious_transfer"):
            yield Figure(f"vertical/schemes/{scheme}", train(scheme), "s/tree", "Okamoto-Uchiyama", okamoto_uchiyama)
