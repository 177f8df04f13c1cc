"""Seeds and additive secret shares for the tests of multi-party computation."""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import expand_seed, sum_shares


def seed(party: int) -> bytes:
    return party.to_bytes(32, "big")


def share_additively(numbers: Array, parties: int) -> list[Array]:
    """Split integers into additive shares modulo 2^64; all but the first are pseudorandom."""
    others = [expand_seed(seed(party), "shares", *numbers.shape) for party in range(1, parties)]
    return [numbers.view(np.uint64) - sum_shares(others), *others]
