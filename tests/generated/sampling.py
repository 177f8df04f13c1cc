"""Splits generated cases into the samples of ``make test`` and ``make slow``; ``make generated`` runs all of them."""

import hashlib
import os

import pytest


def seed_of(*names):
    return int.from_bytes(hashlib.sha256(repr(names).encode()).digest()[:4])


def sample(cases, fast, slow):
    """Return pytest parameters for tuples of names. They are ranked by hash, so a new case displaces at most one other."""
    ranked = sorted(cases, key=lambda case: seed_of(*case))
    if not os.environ.get("HANSA_TEST_EXHAUSTIVE"):
        ranked = ranked[: fast + slow]
    return [
        pytest.param(*case, id="-".join(case), marks=pytest.mark.slow if rank >= fast else ())
        for rank, case in enumerate(ranked)
    ]
