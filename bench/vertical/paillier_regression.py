"""vertical/regression: one step of Paillier linear regression on 30 features, for all parties on one core.

The baseline is textbook Paillier: ``r ** n`` for each encryption, and one exponentiation per matrix entry.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from gmpy2 import mpz, powmod

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level
from hansa.crypto.he.paillier import PaillierPublicKey
from hansa.crypto.he.schemes import secret_key
from hansa.vertical.linear.glm import FEATURE_FRAC_BITS
from hansa.vertical.linear.he_gradients import TERM_FRAC_BITS, EncryptedGLM, derive_public_key

SECRET = bytes(range(32))
COINS = bytes(range(1, 33))


def measure(size: Size) -> Figures:
    """Measure one step of a guest with 10 columns, a host with 20, and the coordinator."""
    rows = size.of(500, 25)
    level: Level = "toy" if size.quick else "112-bit"
    rng = np.random.default_rng(0)
    guest, host = (rng.integers(-(2**14), 2**14, (rows, columns)) for columns in (10, 20))
    y = rng.integers(0, 2, rows)
    parts = rng.uniform(-1, 1, (2, rows))
    key = secret_key("paillier", SECRET, level)
    encryption = EncryptedGLM(tuple(derive_public_key(SECRET, "paillier", level)), "paillier", level, "linear", 2)
    assert isinstance(key.public, PaillierPublicKey)
    n = key.public.n

    def step() -> list[Array]:
        residuals = encryption.residuals(
            encryption.accumulate(None, parts[0], COINS), parts[1], y, np.zeros(rows), SECRET
        )
        gradients = []
        for columns in (guest, host):
            plaintexts = encryption.decrypt_masked(
                SECRET, encryption.masked_gradient(columns, residuals, SECRET, COINS)
            )
            gradients.append(encryption.gradient(plaintexts, SECRET, rows))

        return gradients

    def textbook() -> list[Array]:
        square = n * n
        r = mpz(int.from_bytes(COINS, "little"))

        def encrypted(numbers: Sequence[int]) -> list[int]:
            return [(1 + n * number) * powmod(r, n, square) % square for number in numbers]

        first = encrypted(np.rint(parts[0] * 2.0**TERM_FRAC_BITS).astype(np.int64).tolist())
        second = encrypted(np.rint((parts[1] - y) * 2.0**TERM_FRAC_BITS).astype(np.int64).tolist())

        residuals = [a * b % square for a, b in zip(first, second, strict=True)]
        gradients = []
        for columns in (guest, host):
            sums = []
            for column in columns.T.tolist():
                total = mpz(1)
                for entry, residual in zip(column, residuals, strict=True):
                    total = total * powmod(residual, entry, square) % square
                sums.append(total)

            data = b"".join(int(total).to_bytes(key.public.width, "little") for total in sums)
            plaintexts = key.decrypt(np.frombuffer(data, np.uint8).reshape(len(sums), -1), 64)
            gradients.append(
                np.array([int(number) for number in plaintexts]) / (rows << (TERM_FRAC_BITS + FEATURE_FRAC_BITS))
            )

        return gradients

    for actual, expected in zip(step(), textbook(), strict=True):
        if not np.allclose(actual, expected, rtol=0, atol=1e-9):
            raise Disagreement("the gradient differs from textbook Paillier's")

    seconds = time_interleaved({"step": step, "one by one": textbook}, size.of(3, 1))
    return [Figure("vertical/regression", seconds["step"], "s", "textbook Paillier", seconds["one by one"])]
