"""Splits generated cases into the samples of ``make test`` and ``make slow``; ``make generated`` runs all of them."""

import hashlib

import pytest

from tests.ci.seed import EXHAUSTIVE, shuffle


def seed_of(*names):
    """Return a seed for a case's own data. It ignores ``HANSA_TEST_SEED``, so that a case is the same in every sample."""
    return int.from_bytes(hashlib.sha256(repr(names).encode()).digest()[:4])


def sample(cases, fast, slow):
    """Return pytest parameters for tuples of names: ``fast`` of them for ``make test``, and ``slow`` more marked slow."""
    ranked = shuffle(cases)
    if not EXHAUSTIVE:
        ranked = ranked[: fast + slow]
    return [
        pytest.param(*case, id="-".join(case), marks=pytest.mark.slow if rank >= fast else ())
        for rank, case in enumerate(ranked)
    ]
