"""Keyed hashes that give each row, or each group of rows, a uniform score that does not depend on the other rows."""

from __future__ import annotations

from collections.abc import Iterable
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
    step = max(1, _BLOCK_BYTES * len(x) // max(1, x.nbytes))
    blocks = (distinct[start : start + step] for start in range(0, len(distinct), step))
    contents = (a.tobytes() + b.tobytes() for block in blocks for a, b in zip(x[block], y[block], strict=True))
    digests = _hash(key, contents)[inverse]
    order = np.lexsort((rows, digests, owner))
    starts_run = np.ones(len(rows), bool)
    starts_run[1:] = (digests[order][1:] != digests[order][:-1]) | (np.diff(owner[order]) != 0)
    new_rows = np.cumsum(starts_run | (np.diff(rows[order], prepend=-1) != 0))
    occurrence = new_rows - np.maximum.accumulate(np.where(starts_run, new_rows, 0))
    duplicates = order[occurrence > 0]
    k = occurrence[occurrence > 0]
    pairs = zip(digests[duplicates].tolist(), k.tolist(), strict=True)
    digests[duplicates] = _hash(key, (b"%d/%d" % pair for pair in pairs))
    if len(distinct) == len(rows):
        digests = _hash(key, (b"%d@%d" % pair for pair in zip(digests.tolist(), salts.tolist(), strict=True)))

    return _to_unit_interval(digests)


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
    return (digests >> np.uint64(11)).astype(np.float64) * 2.0**-53
