"""aggregation/secure_sum: client and aggregator time in SecAgg with 100 clients, five of which drop out after dealing.

A million 32-bit values are summed without transport, and the result must be exact. The client's baseline is its PRG
expansion (one AES-256-CTR stream per other client, and its self mask); the aggregator's is the plaintext sum.
"""

from __future__ import annotations

from hashlib import sha256

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.core.tensor import Array
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.primitives.prg import keystream
from hansa.crypto.secagg.pairwise_masks import (
    MaskingGroup,
    RevealedShares,
    Secrets,
    deal_shares,
    decrypt_shares,
    mask,
    reveal_shares,
    unmask,
)

PARTIES = 100
DROPOUTS = 5
LENGTH = 1_000_000


def problem_size(size: Size) -> tuple[int, int, int]:
    """Return the numbers of clients and dropouts, and the vector length."""
    return size.of(PARTIES, 8), size.of(DROPOUTS, 1), size.of(LENGTH, 1000)


def measure(size: Size) -> Figures:
    """Measure both sides of the round."""
    parties, dropouts, length = problem_size(size)
    names = tuple(f"party-{number}" for number in range(parties))
    secrets = {name: Secrets(*(sha256(f"{name}{part}".encode()).digest() for part in range(4))) for name in names}
    masking, sealing = (
        tuple(public_key(getattr(secrets[name], kind)) for name in names) for kind in ("masking", "sealing")
    )
    group = MaskingGroup(names, masking, sealing, bytes(32), 0.2, 0.1, len(names))
    values = np.random.default_rng(0).uniform(-1, 1, length).astype(np.float32)
    encoder = FixedPoint(32, parties)
    dealt = {name: deal_shares(group, name, secrets[name]) for name in names}
    boxes = {
        name: (
            {other: box.sealed[name] for other, box in dealt.items()},
            {other: box.digests[name] for other, box in dealt.items()},
        )
        for name in names
    }

    def contribute(name: str) -> Array:
        deal_shares(group, name, secrets[name])
        decrypt_shares(group, name, secrets[name].sealing, *boxes[name])
        codes = encoder.encode(values, secrets[name].coins)
        mask(group, name, secrets[name], names, [codes])
        return codes

    survivors = names[: parties - dropouts]
    vectors = [contribute(name) for name in survivors]
    revealed = RevealedShares(group, dealt, survivors)
    for name in survivors:
        revealed.add(name, reveal_shares(decrypt_shares(group, name, secrets[name].sealing, *boxes[name]), survivors))

    commitments = {name: box.commitment for name, box in dealt.items()}

    def add() -> Array:
        total = np.zeros(length, np.uint32)
        for vector in vectors:
            total += vector
        return total

    def collect() -> Array:
        (total,) = unmask(group, [add()], survivors, revealed.shares, commitments)
        return total

    def streams() -> None:
        for _ in names:
            keystream(bytes(32), 4 * length)

    expected = np.sum([encoder.encode(values, secrets[name].coins) for name in survivors], axis=0, dtype=np.uint32)
    if not np.array_equal(collect(), expected):
        raise Disagreement("the unmasked sum differs from the plaintext sum")

    seconds = time_interleaved(
        {"party": lambda: contribute(names[0]), "streams": streams, "collector": collect, "add": add}, size.of(5, 1)
    )
    milli = 1e3

    return [
        Figure(
            "aggregation/secure_sum",
            seconds["party"] * milli,
            "ms",
            "PRG expansion",
            seconds["streams"] * milli,
        ),
        Figure(
            "aggregation/secure_sum/collector",
            seconds["collector"] * milli,
            "ms",
            "plaintext sum",
            seconds["add"] * milli,
        ),
    ]
