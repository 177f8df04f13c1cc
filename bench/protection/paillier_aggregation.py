"""aggregation/paillier_sum: packed threshold Paillier beside python-paillier (phe), both with 3072-bit keys on gmpy2.

A figure is the CPU time per value of the sum, over all parties and without transport. Hansa's includes fixed-point
encoding, packing, the tables of the fixed base, and the decryption shares of a threshold of holders. phe has one value
per ciphertext, and one party with the whole key. Its time is linear in the number of values, so it sums fewer.
"""

from __future__ import annotations

from functools import reduce
from hashlib import sha256
from operator import add

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.aggregation.secure import paillier_sum
from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.aggregation.secure.homomorphic import EncryptedSum
from hansa.aggregation.secure.secure_sum_base import HEADER_WORDS
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.he.modular_arithmetic import to_bytes
from hansa.crypto.he.threshold_paillier import MODULUS_BITS, deal_key, derive_primes
from hansa.crypto.secagg.key_committee import decryption_threshold

SUITE = "aggregation/paillier_sum"
SEED = bytes(32)


def measure(size: Size) -> Figures:
    """Measure the whole sum among four and among ten clients, and its parts among four."""
    four = _measure_parts(4, size)
    figures = [_make_figure(SUITE, *map(sum, zip(*four.values(), strict=True)))]
    figures += [_make_figure(f"{SUITE}/{part}", *seconds) for part, seconds in four.items() if part != "key"]

    ten = _measure_parts(size.of(10, 3), size)
    return [*figures, _make_figure(f"{SUITE}/ten", *map(sum, zip(*ten.values(), strict=True)))]


def _make_figure(name: str, seconds: float, reference_seconds: float) -> Figure:
    return Figure(name, 1e3 * seconds, "ms", "phe", 1e3 * reference_seconds)


def _measure_parts(parties: int, size: Size) -> dict[str, tuple[float, float]]:
    """Return Hansa's and phe's seconds per value for each part of one sum. Only Hansa needs a new key for each sum."""
    import phe

    stage: EncryptedSum[Bounded] = EncryptedSum(scheme="paillier")
    bits = MODULUS_BITS[stage.security]
    threshold = decryption_threshold(parties, stage.max_colluding_fraction)
    length = size.of(2000, 10)
    reference_length = size.of(10, 1)
    values = np.random.default_rng(0).uniform(-1, 1, (parties, length)).astype(np.float32)

    key, key_shares = deal_key(SEED, bits, threshold, parties)
    public = phe.PaillierPublicKey(int(key.n))
    private = phe.PaillierPrivateKey(public, *map(int, derive_primes(SEED, bits)))
    context = RoundContext(1, SEED, Params.of({"w": values[0]}), 600.0)

    def encrypt() -> list[tuple[Array, Array]]:
        sent = []
        for party, row in enumerate(values):
            secrets = paillier_sum.Secrets(*(sha256(f"{party}/{part}".encode()).digest() for part in range(4)))
            update = Bounded(Update(Tensor(row), 1.0, {}), 1.0)
            sent.append(paillier_sum.encrypt_packed(stage, key, parties, secrets, update, context))
        return sent

    ciphertexts, randomizers = zip(*encrypt(), strict=True)

    def decrypt() -> Array:
        shares = {
            x: paillier_sum.share_blinded_sum(key, to_bytes(key_shares[x - 1]), randomizers)
            for x in range(1, threshold + 1)
        }
        plaintexts = paillier_sum.decrypt_plaintexts(key, shares, ciphertexts)
        return FixedPoint(stage.bits, parties).decode(
            paillier_sum.unpack_sum(stage, plaintexts, HEADER_WORDS, length).codes
        )

    def encrypt_with_phe() -> list[list[phe.EncryptedNumber]]:
        return [[public.encrypt(float(value)) for value in column] for column in values.T[:reference_length]]

    columns = encrypt_with_phe()

    def decrypt_with_phe() -> list[float]:
        return [private.decrypt(reduce(add, column)) for column in columns]

    expected = values.sum(axis=0, dtype=np.float64)
    if not np.allclose(decrypt(), expected, rtol=0, atol=1e-6) or not np.allclose(
        decrypt_with_phe(), expected[:reference_length]
    ):
        raise Disagreement("a decrypted sum differs from the plaintext sum")

    seeds = (sha256(bytes([attempt])).digest() for attempt in range(256))
    functions = {
        "key": lambda: deal_key(next(seeds), bits, threshold, parties),
        "encryption": encrypt,
        "phe encryption": encrypt_with_phe,
        "decryption": decrypt,
        "phe decryption": decrypt_with_phe,
    }
    seconds = time_interleaved(functions, size.of(3, 1))

    parts = ("key", "encryption", "decryption")
    return {part: (seconds[part] / length, seconds.get(f"phe {part}", 0.0) / reference_length) for part in parts}
