"""Train SecureBoost at its defaults, and print its CPU time and a digest of its predictions as JSON.

The arguments are a file with the arrays ``guest``, ``host`` and ``y``, the number of trees, the scheme and the security
level.
"""

from __future__ import annotations

import hashlib
import json
import sys
from time import process_time
from typing import Any

import numpy as np

import hansa as hs


def main(path: str, rounds: str, scheme: Any, level: Any) -> None:
    """Align the parties' rows, and then time the training, with its key generation and its tables."""
    table = np.load(path)
    ids = np.arange(len(table["y"]))
    parties = {
        "guest": hs.data.arrays(table["guest"], table["y"].astype(np.int64), ids=ids),
        "host": hs.data.arrays(table["host"], None, ids=ids),
    }
    aligned = hs.simulate(hs.Plan(hs.vertical.PSI()), parties, progress=False)

    trees = hs.learners.GradientBoosting(rounds=int(rounds), max_depth=6, max_bins=64, validation_fraction=0.0)
    protocol = hs.vertical.SecureBoost(trees=trees, scheme=scheme, security_level=level)
    plan = hs.Plan(protocol, inputs={"alignment": "run:aligned"})
    start = process_time()
    run = hs.simulate(plan, parties, inputs={"alignment": aligned}, progress=False)
    seconds = process_time() - start

    guest: Any = run.results["guest"]
    digest = hashlib.sha256(guest.scores.array.tobytes()).hexdigest()
    sys.stdout.write(json.dumps({"seconds": seconds, "digest": digest}))


if __name__ == "__main__":
    main(*sys.argv[1:])
