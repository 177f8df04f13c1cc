"""Keyed hashes that give each row, or each group of rows, a uniform score that does not depend on the other rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.core.rng import Key

Array = npt.NDArray[Any]
Scores = npt.NDArray[np.float64]
_BLOCK_BYTES: Final = 1 << 24


def derive_key(seed: int, secret: bytes = b"") -> bytes:
    """Derive the hash key from a split's seed and an optional secret."""
    return blake2b(secret, digest_size=32, key=Key.root(seed).child("row hash").digest).digest()


def score_rows(key: bytes, x: Array, y: Array, rows: Array, owner: Array, salts: Array) -> Scores:
    """Return a score in [0, 1) for each entry of ``rows``, from the row's features and target.

    The k-th duplicate of a row within a party hashes (content, k, salt). Duplicates therefore get independent scores,
    within and across parties, which matters in tables with few distinct rows. Removing one of them removes only the
    score of the last.

    Args:
        key: from :func:`derive_key`.
        x, y: features and targets.
        rows: indices into ``x`` and ``y``, shape (n,). A repeated index is one row, and gets one score.
        owner: each entry's party, shape (n,).
        salts: each entry's salt from :func:`hash_names`, shape (n,). They are ignored if ``rows`` repeats an index.
    """
    distinct, inverse = np.unique(rows, return_inverse=True)
    digests = _hash(key, _iter_contents(x, y, distinct))[inverse]

    duplicates, occurrences = _number_duplicates(digests, rows, owner)
    numbered = zip(digests[duplicates].tolist(), occurrences.tolist(), strict=True)
    digests[duplicates] = _hash(key, (b"%d/%d" % pair for pair in numbered))

    if len(distinct) == len(rows):
        salted = zip(digests.tolist(), salts.tolist(), strict=True)
        digests = _hash(key, (b"%d@%d" % pair for pair in salted))

    return _to_unit_interval(digests)


def _iter_contents(x: Array, y: Array, rows: Array) -> Iterator[bytes]:
    """Yield the bytes of each row's features and target. They are read in blocks, as ``x`` may be memory-mapped."""
    rows_per_block = max(1, _BLOCK_BYTES * len(x) // max(1, x.nbytes))
    for start in range(0, len(rows), rows_per_block):
        block = rows[start : start + rows_per_block]
        for features, target in zip(x[block], y[block], strict=True):
            yield features.tobytes() + target.tobytes()


def _number_duplicates(digests: Array, rows: Array, owner: Array) -> tuple[Array, Array]:
    """Return the positions whose content an earlier row of the same party has, and for each the number of such rows."""
    # In this order, a party's rows of equal content form a run.
    order = np.lexsort((rows, digests, owner))
    sorted_digests = digests[order]
    starts_run = np.ones(len(rows), bool)
    starts_run[1:] = (sorted_digests[1:] != sorted_digests[:-1]) | (np.diff(owner[order]) != 0)

    # Count the rows from the start of each run. An index that is repeated counts once.
    starts_row = starts_run | (np.diff(rows[order], prepend=-1) != 0)
    row_count = np.cumsum(starts_row)
    count_at_run_start = np.maximum.accumulate(np.where(starts_run, row_count, 0))
    occurrence = row_count - count_at_run_start

    is_duplicate = occurrence > 0
    return order[is_duplicate], occurrence[is_duplicate]


def hash_names(key: bytes, names: Iterable[str]) -> npt.NDArray[np.uint64]:
    """Return a salt for each party from its name, which unlike its index does not depend on the other parties."""
    return _hash(key, (name.encode() for name in names))


def score_groups(key: bytes, groups: Array) -> Scores:
    """Return a score in [0, 1) for each row from the name of its group."""
    names, inverse = np.unique(groups.astype(str), return_inverse=True)
    return _to_unit_interval(_hash(key, (name.encode() for name in names.tolist())))[inverse]


def _hash(key: bytes, contents: Iterable[bytes]) -> npt.NDArray[np.uint64]:
    digests = b"".join(blake2b(content, digest_size=8, key=key).digest() for content in contents)
    return np.frombuffer(digests, "<u8")


def _to_unit_interval(digests: npt.NDArray[np.uint64]) -> Scores:
    """Map 64-bit digests to [0, 1) by their top 53 bits, which a float64 holds exactly."""
    return (digests >> np.uint64(11)).astype(np.float64) * 2.0**-53
