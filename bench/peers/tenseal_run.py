"""Time :mod:`bench.protection.encrypted_aggregation` with TenSEAL's CKKS, in its own environment; print one JSON object.

It uses the smallest 128-bit parameters that allow addition, and one key, since TenSEAL has no threshold decryption.

    python bench/peers/tenseal_run.py PARTIES LENGTH
"""

from __future__ import annotations

import json
import sys
from statistics import median
from time import process_time

import numpy as np
import tenseal


def main(parties: int, length: int) -> None:
    context = tenseal.context(tenseal.SCHEME_TYPE.CKKS, 4096, coeff_mod_bit_sizes=[54, 54], n_threads=1)
    context.global_scale = 2.0**30

    values = np.random.default_rng(0).uniform(-1, 1, length)
    times: dict[str, list[float]] = {"party": [], "collector": []}
    size = 0
    for _ in range(4):
        start = process_time()
        sent = tenseal.ckks_vector(context, values)
        frame = sent.serialize()
        size = len(frame)
        times["party"].append(process_time() - start)
        start = process_time()
        total = tenseal.ckks_vector_from(context, frame)
        for _ in range(parties - 1):
            total += tenseal.ckks_vector_from(context, frame)

        result = np.array(total.decrypt())
        times["collector"].append(process_time() - start)
        assert abs(result - parties * values).max() < 1e-2

    seconds = {name: median(result[1:]) for name, result in times.items()}
    print(json.dumps({"version": tenseal.__version__, **seconds, "bytes": size}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
