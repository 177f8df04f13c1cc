"""The seed that chooses every sample of tests.

``.ci/run`` sets ``HANSA_TEST_SEED`` from the commit, so that each commit tries other cases. Without the variable, the
samples are the same in every run. The seed only chooses among the cases that ``HANSA_TEST_EXHAUSTIVE=1`` runs and never
changes their data, so an exhaustive run that passes vouches for every sample. Hypothesis is the exception: it draws new
examples from each seed.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

Case = TypeVar("Case")

SEED = os.environ.get("HANSA_TEST_SEED", "")
EXHAUSTIVE = bool(os.environ.get("HANSA_TEST_EXHAUSTIVE"))


def rank(name: str, seed: str = SEED) -> int:
    """Return a pseudorandom number that depends only on the name and the seed."""
    return int.from_bytes(hashlib.sha256(f"{seed}{name}".encode()).digest())


def shuffle(cases: Iterable[Case], seed: str = SEED) -> list[Case]:
    """Return the cases in the seed's order. Each is ranked by its ``repr``, so adding one does not reorder the others."""
    return sorted(cases, key=lambda case: rank(repr(case), seed))


def choose(cases: Iterable[Case], count: int) -> list[Case]:
    """Return ``count`` of the cases, or all of them in an exhaustive run."""
    if EXHAUSTIVE:
        return list(cases)
    return shuffle(cases)[:count]


def choose_one_per_group(cases: Iterable[Case], get_group: Callable[[Case], Hashable]) -> list[Case]:
    """Return one case of each group, or all cases in an exhaustive run."""
    if EXHAUSTIVE:
        return list(cases)

    chosen: dict[Hashable, Case] = {}
    for case in shuffle(cases):
        chosen.setdefault(get_group(case), case)
    return list(chosen.values())
