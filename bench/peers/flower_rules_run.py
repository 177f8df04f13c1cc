"""Time Flower's rules on the vectors of :mod:`bench.peers.robust_rules`, in its own environment; print one JSON object.

    python bench/peers/flower_rules_run.py FILE PARTIES FAULTY LENGTH REPEATS

The aggregates are written to FILE.
"""

from __future__ import annotations

import json
import os
import sys
from time import process_time
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", OMP_NUM_THREADS="1")

import flwr
import numpy as np
from flwr.server.strategy import aggregate


def main(path: str, parties: int, faulty: int, length: int, repeats: int) -> None:
    vectors = np.random.default_rng(0).standard_normal((parties, length), dtype=np.float32)
    vectors *= np.linspace(1, 2, parties, dtype=np.float32)[:, None]
    results = [([row], 1) for row in vectors]

    rules: dict[str, Any] = {
        "krum": lambda: aggregate.aggregate_krum(results, faulty, 0),
        "median": lambda: aggregate.aggregate_median(results),
        "trimmed_mean": lambda: aggregate.aggregate_trimmed_avg(results, faulty / parties),
    }
    seconds: dict[str, float] = {}
    aggregates: dict[str, Any] = {}
    for name, rule in rules.items():
        times = []
        for _ in range(repeats):
            start = process_time()
            aggregates[name] = rule()[0]
            times.append(process_time() - start)
        seconds[name] = min(times)

    np.savez(path, **aggregates)
    print(json.dumps({"version": flwr.__version__, "seconds": seconds}))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
