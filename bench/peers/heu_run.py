"""Time the root node of :mod:`bench.learners.boosting` with SecretFlow's HEU, in its own environment; print one JSON object.

Gradient and Hessian are packed into one plaintext. HEU uses 110-bit masking exponents, and Hansa 224-bit ones.

    python bench/peers/heu_run.py ROWS COLUMNS BINS
"""

from __future__ import annotations

import json
import sys
from importlib.metadata import version
from statistics import median
from time import process_time

import numpy as np
from heu import numpy as hnp
from heu import phe

SLOT_BITS = 40
SCHEMES = {"okamoto-uchiyama": phe.SchemaType.OU, "paillier": phe.SchemaType.ZPaillier}


def main(rows: int, columns: int, bins: int) -> None:
    rng = np.random.default_rng(1)
    grad_hess = rng.integers(0, 1 << 20, (rows, 2))
    codes = rng.integers(0, bins, (rows, columns)).astype(np.int8)
    sums = [[np.bincount(column, part, bins).tolist() for part in grad_hess.T] for column in codes.T]
    expected = [(int(grad) << SLOT_BITS) + int(hess) for both in sums for grad, hess in zip(*both, strict=True)]

    packed = (grad_hess[:, 0] << SLOT_BITS) + grad_hess[:, 1]
    everything = np.ones((1, rows), np.int8)
    seconds: dict[str, float] = {}
    for name, scheme in SCHEMES.items():
        kit = hnp.setup(scheme, 2048)
        times = []
        for _ in range(4):
            start = process_time()
            encrypted = kit.encryptor().encrypt(kit.array(packed))
            added = kit.evaluator().feature_wise_bucket_sum(encrypted, everything, codes, bins, False)
            decrypted = kit.decryptor().decrypt(added)
            times.append(process_time() - start)
            assert [int(str(decrypted[index, 0])) for index in range(len(expected))] == expected

        seconds[name] = median(times[1:])

    print(json.dumps({"version": version("sf-heu"), **seconds}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
