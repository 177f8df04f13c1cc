"""Time ByzFL's rules on the vectors of :mod:`bench.peers.robust_rules`, in its own environment; print one JSON object.

    python bench/peers/byzfl_run.py FILE PARTIES FAULTY LENGTH REPEATS

The aggregates are written to FILE.
"""

from __future__ import annotations

import json
import sys
from importlib.metadata import version
from time import process_time
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import torch

_UNUSED = "torchvision", "torchvision.datasets", "torchvision.transforms", "matplotlib", "matplotlib.pyplot", "seaborn"
"""Modules that ByzFL imports for its own benchmark, and that no aggregator uses."""


def main(path: str, parties: int, faulty: int, length: int, repeats: int) -> None:
    sys.modules.update(dict.fromkeys(_UNUSED, MagicMock()))
    import byzfl

    rows = np.random.default_rng(0).standard_normal((parties, length), dtype=np.float32)
    rows *= np.linspace(1, 2, parties, dtype=np.float32)[:, None]
    vectors = torch.from_numpy(rows)
    mixed = byzfl.NNM(f=faulty)
    trimmed = byzfl.TrMean(f=faulty)

    rules = {
        "krum": byzfl.Krum(f=faulty),
        "median": byzfl.Median(),
        "trimmed_mean": trimmed,
        "meamed": byzfl.Meamed(f=faulty),
        "nnm": lambda rows: trimmed(mixed(rows)),
    }
    seconds = {}
    aggregates = {}
    for name, rule in rules.items():
        times = []
        for _ in range(repeats):
            start = process_time()
            aggregates[name] = rule(vectors)
            times.append(process_time() - start)
        seconds[name] = min(times)

    arrays: Any = {name: np.asarray(aggregate) for name, aggregate in aggregates.items()}
    np.savez(path, **arrays)
    print(json.dumps({"version": version("byzfl"), "seconds": seconds}))


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1], *map(int, sys.argv[2:]))
