"""aggregation/encrypted_sum: threshold RLWE aggregation among ten key holders, without transport.

A client encrypts a million 32-bit values and shares its key. The aggregator adds ten ciphertext vectors and decrypts
with the summed key shares; the result must be exact. The baselines are the time and size in plaintext float32.
"""

from __future__ import annotations

from hashlib import sha256

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.aggregation.secure.fixed_point import unpack
from hansa.aggregation.secure.homomorphic import EncryptedSum
from hansa.aggregation.secure.rlwe_sum import Secrets, decrypt_sum, encrypt_input, get_dimension, get_plain_bits
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.secagg.key_committee import KeyHolders

PARTIES = 10
LENGTH = 1_000_000


def vector_length(size: Size) -> int:
    """Return the vector length."""
    return size.of(LENGTH, 1000)


def measure(size: Size) -> Figures:
    """Measure one encryption, ten additions and one decryption."""
    names = tuple(f"party-{number}" for number in range(PARTIES))
    length = vector_length(size)
    secrets = {name: Secrets(*(sha256(f"{name}{part}".encode()).digest() for part in range(4))) for name in names}
    stage: EncryptedSum[Bounded] = EncryptedSum()
    sealing = tuple(public_key(secrets[name].sealing) for name in names)
    holders = KeyHolders(names, sealing, PARTIES, bytes(32), stage.max_colluding_fraction, PARTIES)
    rng = np.random.default_rng(0)
    values = [rng.uniform(-1, 1, length).astype(np.float32) for _ in names]

    def encrypt(index: int) -> tuple[Tensor, dict[str, bytes]]:
        name = names[index]
        value = Bounded(Update(Tensor(values[index]), 1.0, {}), 1.0)
        return encrypt_input(stage, holders, name, secrets[name], value, ())

    sent = [encrypt(index) for index in range(PARTIES)]
    key_shares = {holder: {name: box[holder] for name, (_, box) in zip(names, sent, strict=True)} for holder in names}

    def collect() -> Array:
        total = np.zeros(sent[0][0].array.nbytes * 8 // (get_plain_bits(stage) + 16), np.uint64)
        for vector, _ in sent:
            total += unpack(vector.array, get_plain_bits(stage) + 16, 8)

        sums = {
            name: holders.add(name, secrets[name].sealing, key_shares[name], get_dimension(stage))
            for name in names[: holders.threshold]
        }
        return decrypt_sum(stage, holders, sums, total, length).codes

    def plain() -> Array:
        total = np.zeros(length, np.float32)
        for value in values:
            total += value
        return total

    codes = [
        stage.numbers(Bounded(Update(Tensor(value), 1.0, {}), 1.0), PARTIES, (), secrets[name].rounding).codes
        for name, value in zip(names, values, strict=True)
    ]
    if not np.array_equal(collect(), np.sum(codes, axis=0, dtype=np.uint32)):
        raise Disagreement("the decrypted sum differs from the plaintext sum")

    seconds = time_interleaved({"party": lambda: encrypt(0), "collector": collect, "plain": plain}, size.of(5, 1))
    milli = 1e3
    reference = "plaintext sum"
    baseline_ms = seconds["plain"] * milli
    upload_bytes = sent[0][0].array.nbytes + sum(map(len, sent[0][1].values()))

    return [
        Figure("aggregation/encrypted_sum", seconds["party"] * milli, "ms", reference, baseline_ms),
        Figure("aggregation/encrypted_sum/collector", seconds["collector"] * milli, "ms", reference, baseline_ms),
        Figure("aggregation/encrypted_sum/bytes", upload_bytes / 1e6, "MB", "float32", values[0].nbytes / 1e6),
    ]
