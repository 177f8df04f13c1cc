"""The one rule that holds rows out, both for testing and for early stopping.

A row's *key* is a 64-bit hash of its person, its group, its identifier or its content. The row is held out if a second hash,
of that key and a seed, falls below the fraction to hold out. Unless that selects no key or all, the result depends on no
other row, so a row keeps its part when its table grows or is sorted anew.
Rows with the same key are always in the same part.

The second hash is SplitMix64's finalizer (Steele, Lea and Flood, OOPSLA 2014), which is fast but not cryptographic. A split
that must stay secret, as under differential privacy, uses :mod:`hansa.data.row_hash` on the same keys.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.rng import Key, mix_bits
from hansa.core.tensor import Array

Mask = npt.NDArray[np.bool_]

NO_SPLIT_KEY: Final = "none"
"""The value of the setting ``split_key`` that holds rows out by their position in a shuffle instead."""
SITE_AND_CONTENT: Final = "site+content"
"""The value of ``split_key`` under which a row's key is its content together with its site's name.

By content alone, a kind of row is held out at all sites or at none. In a table of a few categories, the test rows are then
far from independent, and a confidence interval is too narrow.
"""


def derive_test_key(seed: int) -> Key:
    """Return the key of the train/test split with this seed. It is the same in every run, and at every site."""
    return Key.root(seed).child("test rows")


def score_keys(row_keys: Array, split_seed: Key) -> Array:
    """Return a pseudorandom number in [0, 1) for each row's key.

    Rows without an identifier may belong to anyone, so they would measure nothing if they were held out. They get 1.
    """
    first_word, second_word = np.frombuffer(split_seed.digest[:16], "<u8")
    mixed = mix_bits(mix_bits(row_keys.astype(np.uint64, copy=False) ^ first_word) ^ second_word)

    scores: Array = (mixed >> np.uint64(11)) * 2.0**-53  # a float64 holds 53 bits exactly
    scores[row_keys == UNIDENTIFIED] = 1.0
    return scores


def hold_out_by_key(row_keys: Array, fraction: float, split_seed: Key) -> Mask:
    """Return the mask of the rows to hold out. Each key is held out with the probability ``fraction``.

    If that selects no key although the rounded fraction is at least one, the key with the lowest score is held out. If it
    selects all, none is, because a model needs rows to train on.

    >>> held_out = hold_out_by_key(np.arange(1, 1001), 0.2, Key.root(0))
    >>> after_growth = hold_out_by_key(np.arange(1, 2001), 0.2, Key.root(0))
    >>> bool((held_out == after_growth[:1000]).all())
    True
    """
    scores = score_keys(row_keys, split_seed)
    is_held_out: Mask = scores < fraction

    if not is_held_out.any():
        expected_held_out_keys = fraction * len(np.unique(scores[scores < 1]))
        if expected_held_out_keys >= 0.5:
            is_held_out = scores == scores.min()
    return np.zeros_like(is_held_out) if is_held_out.all() else is_held_out


def hold_out_latest(times: Array, fraction: float) -> Mask:
    """Return the mask of about the latest ``fraction`` of the rows. Rows with the same time stay in one part.

    >>> hold_out_latest(np.array([4, 1, 4, 2, 3]), 0.2).tolist()
    [True, False, True, False, False]
    >>> int(hold_out_latest(np.repeat([2024, 2025, 2026], [20, 70, 10]), 0.2).sum())
    10
    """
    n_kept = max(len(times) - round(fraction * len(times)), 1)
    order = np.argsort(times, kind="stable")

    is_held_out = np.zeros(len(times), np.bool_)
    is_held_out[order[find_cut(times[order], n_kept) :]] = True
    return is_held_out


def find_cut(values: Array, target: int) -> int:
    """Return the index nearest to ``target`` that cuts the sorted ``values`` between unequal ones, after at least one."""
    if target >= len(values) or values[target - 1] != values[target]:
        return target

    before_ties = int(np.searchsorted(values, values[target], "left"))
    after_ties = int(np.searchsorted(values, values[target], "right"))
    if before_ties > 0 and target - before_ties <= after_ties - target:
        return before_ties
    return after_ties


def number_groups(groups: Array) -> Array:
    """Return a key for each row from the rank of its group's name. It serves a split that need not outlast one run."""
    _, ranks = np.unique(groups, return_inverse=True)
    keys: Array = UNIDENTIFIED + 1 + ranks
    return keys
